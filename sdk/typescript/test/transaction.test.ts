// The transaction closure: its own writes, its read set, and when it runs again.

import assert from "node:assert/strict";
import { test } from "node:test";

import { UnknownOutcomeError } from "../src/index.js";
import { boundsOf, conflict, keysOf, lost, page, ScriptedCluster } from "./scripted-cluster.js";

const committed = { done: true, ts: 200n };

test("a closure reads its own writes in both directions", async () => {
  const cluster = new ScriptedCluster([{ at: 9n }, [page(9n, "b", "c", "d")], [page(9n, "d", "c", "b")], committed]);
  await cluster.client.transaction(async (tx) => {
    for (const key of ["e", "a", "d", "outside"]) tx.put(key, "own");
    tx.delete("c");
    assert.equal((await tx.get("a"))?.toString(), "own");
    assert.equal(await tx.get("c"), undefined);
    const entries = [];
    for await (const { key, value } of tx.range({ end: "f" })) entries.push(`${key.toString()}=${value.toString()}`);
    assert.deepEqual(entries, ["a=own", "b=stored", "d=own", "e=own"]);
    assert.deepEqual(await keysOf(tx.range({ end: "f" }, { reverse: true })), ["e", "d", "b", "a"]);
  });
  assert.equal(cluster.sent.at(-1)?.request.then?.length, 5);
});

test("the read set has missing keys, and the part of each range that the closure saw", async () => {
  const cluster = new ScriptedCluster([{ at: 9n }, {}, [page(9n, "a1", "a2")], [page(9n)], committed]);
  await cluster.client.transaction(async (tx) => {
    await tx.get("missing");
    tx.delete("a1");
    assert.deepEqual(await keysOf(tx.range({ prefix: "a" }, { limit: 1 })), ["a2"]);
    await keysOf(tx.range({ prefix: "x" }));
  });
  assert.equal(cluster.sent[2]?.request.limit, 2n);
  assert.ok(cluster.sent.slice(1).every(({ request }) => request.at === 9n));
  const reads = cluster.sent.at(-1)?.request.reads?.map(({ key, range }) => key?.toString() ?? boundsOf(range));
  assert.deepEqual(reads, ["missing", ["a", "a2\0"], ["x", "y"]]);
});

test("a closure without writes does not commit, and its transaction cannot be used later", async () => {
  const cluster = new ScriptedCluster([{ at: 9n }, {}]);
  const escaped = await cluster.client.transaction((tx) => tx.get("k").then(() => tx));
  assert.deepEqual(
    cluster.sent.map(({ method }) => method),
    ["snapshot", "get"],
  );
  assert.throws(() => escaped.put("k", "v"), /after its closure/);
});

test("a closure runs again at a new snapshot after a conflict", async () => {
  const { client } = new ScriptedCluster([{ at: 9n }, lost, conflict, { at: 10n }, committed]);
  const at = await client.transaction((tx) => {
    tx.put("k", "v");
    return tx.at;
  });
  assert.equal(at, 10n);
});

test("a partial snapshot advances, or restarts with all its keys", async () => {
  const partial = (at: bigint) => ({ at, partial: true });
  const cluster = new ScriptedCluster([partial(7n), {}, partial(8n), {}, { at: 0n }, partial(9n), {}, {}, {}]);
  await cluster.client.transaction(async (tx) => {
    for (const key of ["a", "b", "c"]) await tx.get(key).catch(() => undefined);
  });
  const times = cluster.sent.filter(({ method }) => method === "get").map(({ request }) => request.at);
  assert.deepEqual(times, [7n, 8n, 9n, 9n, 9n]);
});

test("a closure does not run again after an unknown outcome", async () => {
  const { client } = new ScriptedCluster([lost]);
  let runs = 0;
  await assert.rejects(
    client.transaction((tx) => tx.put("k", String(++runs))),
    UnknownOutcomeError,
  );
  assert.equal(runs, 1);
});
