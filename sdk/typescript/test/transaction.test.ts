// The transaction closure: its own writes, its read set, and when it runs again.

import assert from "node:assert/strict";
import { test } from "node:test";

import { status as Status } from "@grpc/grpc-js";

import { UnknownOutcomeError } from "../src/index.js";
import { boundsOf, conflict, keysOf, lost, nodeError, page, ScriptedCluster } from "./scripted-cluster.js";

const committed = { done: true, ts: 200n };
const noQuorum = nodeError(Status.UNAVAILABLE, { code: "unavailable", retryable: true, retryAfterMs: 2000n });
const partial = (at: bigint) => ({ at, partial: true });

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
  const cluster = new ScriptedCluster([{ at: 9n }]);
  const escaped = await cluster.client.transaction((tx) => tx);
  assert.equal(escaped.at, 9n);
  assert.deepEqual(
    cluster.sent.map(({ method }) => method),
    ["snapshot"],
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

test("the timestamp is known before the first read, whatever the response to the previous key", async () => {
  const invalid = nodeError(Status.INVALID_ARGUMENT, { code: "invalid" });
  for (const replies of [[], [partial(8n)], [invalid]]) {
    const cluster = new ScriptedCluster([{ at: 7n }, {}, ...replies, { at: 9n }]);
    await cluster.client.transaction((tx) => tx.get("k"));
    let runs = 0;
    assert.deepEqual(await cluster.client.transaction((tx) => [++runs, tx.at]), [1, 9n]);
    assert.deepEqual(cluster.sent[2]?.request.reading?.map(boundsOf), [["k", "k\0"]]);
  }
});

test("transactions stop waiting for an unavailable shard until it responds again", async () => {
  const { client, sent } = new ScriptedCluster([noQuorum, partial(7n), {}, { at: 8n }, {}, { at: 9n }]);
  for (const key of ["a", "b"]) await client.transaction((tx) => tx.get(key));
  assert.deepEqual(sent[3]?.request.reading?.map(boundsOf), [["b", "b\0"]]);
  assert.equal((await client.transaction((tx) => tx)).at, 9n);
});

test("a partial snapshot advances, or restarts with all its keys", async () => {
  const cluster = new ScriptedCluster([noQuorum, partial(7n), {}, partial(8n), {}, { at: 0n }, partial(9n), {}]);
  await cluster.client.transaction(async (tx) => {
    for (const key of ["a", "b", "c"]) await tx.get(key).catch(() => undefined);
  });
  const times = cluster.sent.filter(({ method }) => method === "get").map(({ request }) => request.at);
  assert.deepEqual(times, [7n, 8n, 9n, 9n, 9n]);
});

test("a get shares the request for its snapshot, unless the node returns no result for it", async () => {
  const got = { row: { value: Buffer.from("v") } };
  const replies = [noQuorum, { ...partial(7n), got }, { ...partial(8n), got: {} }, partial(9n), got];
  const { client, sent } = new ScriptedCluster(replies);
  const values = await client.transaction((tx) => Promise.all(["a", "b", "c"].map((key) => tx.get(key))));
  assert.deepEqual(values.map(String), ["v", "undefined", "v"]);
  assert.deepEqual(
    sent.slice(1).map(({ method, request }) => `${method} ${request.get?.toString() ?? request.at}`),
    ["snapshot a", "snapshot b", "snapshot c", "get 9"],
  );
});

test("a closure does not run again after an unknown outcome", async () => {
  const { client } = new ScriptedCluster([{ at: 9n }, lost]);
  let runs = 0;
  await assert.rejects(
    client.transaction((tx) => tx.put("k", String(++runs))),
    UnknownOutcomeError,
  );
  assert.equal(runs, 1);
});

const [issued, granted] = [Buffer.from("issued"), Buffer.from("granted")];
const ticketed = nodeError(Status.ABORTED, { code: "conflict", conclusive: true, key: Buffer.from("k"), ticket: issued });
const queued = { at: 0n, ticket: issued, queued: true };
const turn = { at: 10n, ticket: granted };

test("a closure queues after a conflict, and before its next first run", async () => {
  const cluster = new ScriptedCluster([{ at: 9n }, {}, ticketed, queued, turn, {}, committed, turn, {}, committed]);
  for (const writes of [true, false]) {
    await cluster.client.transaction(async (tx) => {
      await tx.get("k");
      if (writes) tx.put("k", "v");
    });
  }
  const sent = cluster.sent.slice(3).filter(({ method }) => method !== "get");
  const tickets = sent.map(({ request }) => request.ticket?.toString());
  assert.deepEqual(tickets, ["issued", "issued", "granted", "", "granted"]);
  assert.ok(sent[3]?.request.client);
  assert.deepEqual([sent[4]?.request.then, cluster.sleeps], [[], []]);
});

test("a closure that runs out of time reports its conflict, and sends no late commit", async () => {
  for (const lateMs of [950, 1100]) {
    const cluster = new ScriptedCluster([{ at: 9n }, {}, ticketed, turn, {}]);
    let runs = 0;
    const late = cluster.client.transaction(
      async (tx) => {
        await tx.get("k");
        if (++runs === 2) cluster.time += lateMs;
        if (cluster.time > 1000) await keysOf(tx.range({ prefix: "x" }));
        tx.put("k", "v");
      },
      { timeoutMs: 1000 },
    );
    await assert.rejects(late, { name: "ConflictError", key: Buffer.from("k") });
    assert.deepEqual([cluster.ids.length, cluster.sent.at(-1)?.request.ticket], [1, granted]);
  }
});
