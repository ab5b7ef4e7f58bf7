// An argument that the client would misread is refused before any request.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client } from "../src/index.js";
import { boundsOf, keysOf, page, ScriptedCluster } from "./scripted-cluster.js";

/** What a JavaScript program can pass. */
const untyped = (value: unknown) => value as never;

test("unknown properties and an undefined prefix are refused", async () => {
  const cluster = new ScriptedCluster([{}]);
  const { client } = cluster;
  const graph = client.graph("/g/");
  const put = { op: "put", key: "k", value: "v" } as const;
  const calls: [RegExp, () => unknown][] = [
    [/prefix of a range is undefined/, () => client.range({ prefix: undefined })],
    [/must be an object/, () => client.range(untyped(["a/"]))],
    [/must be an object/, () => client.range(untyped(Promise.resolve({ prefix: "a/" })))],
    [/must be an object/, () => client.put("k", "v", untyped(60))],
    [/`key`/, () => client.watch(untyped({ key: "/config" }))],
    [/`from`/, () => client.watch({}, untyped({ from: 1n }))],
    [/`keys_only`/, () => client.range({}, untyped({ keys_only: true }))],
    [/`ts`/, () => client.get("k", untyped({ ts: 1n }))],
    [/`ttl`/, () => client.put("k", "v", untyped({ ttl: 60 }))],
    [/`condition`/, () => client.put("k", "v", untyped({ condition: { exists: false } }))],
    [/`condition`/, () => client.delete("k", untyped({ condition: { value: "v" } }))],
    [/`version`/, () => client.delete("k", { if: untyped({ exists: true, version: 1n }) })],
    [/`ttl`/, () => client.incr("k", 1n, untyped({ ttl: 60 }))],
    [/`stale`/, () => client.getMany(["k"], untyped({ stale: true }))],
    [/`key`/, () => client.count(untyped({ key: "k" }))],
    [/must be a string/, () => client.deletePrefix(untyped(undefined))],
    [/`from`/, () => client.watchKey("k", untyped({ from: 1n }))],
    [/`waitMs`/, () => client.lock("l", untyped({ waitMs: 1 }))],
    [/`wait`/, () => client.tryLock("l", untyped({ wait: 1 }))],
    [/`ttl`/, () => client.register("k", "v", untyped({ ttl: 5 }))],
    [/`channel`/, () => client.subscribe(untyped({ channel: "c" }))],
    [/`ttl`/, () => client.set("s").add("a", untyped({ ttl: 60 }))],
    [
      /`limit`/,
      () =>
        client
          .list("l")
          .items(untyped({ limit: 1 }))
          .next(),
    ],
    [/pair/, () => client.map("m").put(untyped(["field", "value"]))],
    [/must be an object/, () => client.map("m").put(untyped("field"), untyped("value"))],
    [/use `put`/, () => client.set(...(untyped(["k", "v"]) as [string]))],
    [/at must be a bigint/, () => client.get("k", { at: untyped(2 ** 57) })],
    [/`conditions`/, () => client.txn(untyped({ conditions: [], then: [put] }))],
    [/`if`/, () => client.txn({ then: [untyped({ ...put, if: { exists: false } })] })],
    [/`timeout`/, () => client.transaction(() => undefined, untyped({ timeout: 1 }))],
    [/`group_size`/, () => client.batch(untyped({ group_size: 1 }))],
    [/`ttl`/, () => client.batch().put("k", "v", untyped({ ttl: 60 }))],
    [/`params`/, () => client.query("SELECT 1", untyped({ params: {} })).next()],
    [/`age`/, () => graph.putVertex(untyped({ id: "a", age: 30 }))],
    [/`ttlMs`/, () => graph.putEdge(untyped({ from: "a", type: "t", to: "b", ttlMs: 60 }))],
    [/`gateway_ca`/, () => Client.connect(untyped({ gateways: [], gateway_ca: "" }))],
  ];
  for (const [message, call] of calls) await assert.rejects(async () => await call(), { name: "TypeError", message });
  assert.deepEqual(cluster.sent, []);
});

test("a transaction refuses unknown properties too", async () => {
  const { client } = new ScriptedCluster([{ at: 7n }]);
  await client.transaction(async (tx) => {
    await assert.rejects(tx.range({}, untyped({ prefix: "a/" })).next(), TypeError);
    assert.throws(() => {
      tx.put("k", "v", untyped({ ttl: 60 }));
    }, TypeError);
  });
});

test("bounds can be undefined, and can replace the prefix", async () => {
  const cluster = new ScriptedCluster([[page(7n)]]);
  for (const range of [{}, { start: undefined }, { prefix: undefined, start: "a" }]) {
    await keysOf(cluster.client.range(range));
  }
  assert.deepEqual(
    cluster.sent.map(({ request }) => boundsOf(request.range).join("..")),
    ["..", "..", "a.."],
  );
});
