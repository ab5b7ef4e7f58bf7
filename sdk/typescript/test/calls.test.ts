// Everyday calls, accepted writes, collections and messages: their results, and which of them are repeated.

import assert from "node:assert/strict";
import { test } from "node:test";

import { status as Status } from "@grpc/grpc-js";

import { CollectionOperation, CollectionReadResponse } from "../src/generated/nomad/v1/collections.js";
import { Outcome } from "../src/generated/nomad/v1/error.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import { SubscribeResponse } from "../src/generated/nomad/v1/pubsub.js";
import * as nomad from "../src/index.js";
import { boundsOf, collect, lost, nodeError, noEndpoint, page, refused, ScriptedCluster } from "./scripted-cluster.js";

const bytes = (text: string): Buffer => Buffer.from(text);

test("getMany keeps the order of its keys, and marks collections", async () => {
  const results = [{ row: { value: bytes("v") } }, {}, { row: { collection: true } }];
  const { client } = new ScriptedCluster([wire.GetManyResponse.create({ results })]);
  assert.deepEqual(
    (await client.getMany(["a", "b", "c"])).map((row) => row && [row.value.toString(), row.collection]),
    [["v", undefined], undefined, ["", true]],
  );
});

test("count and watchKey select exactly their keys, and a range names the memory prefixes that it omits", async () => {
  const skipping = { ...page(9n, "a"), skippedPrefixes: [bytes("cache/")] };
  const cluster = new ScriptedCluster([{ count: 3n }, [wire.ChangesResponse.create()], [skipping, lost], [skipping]]);
  assert.equal(await cluster.client.count({ prefix: "a" }), 3);
  await collect(cluster.client.watchKey("k", { once: true }));
  assert.deepEqual(
    cluster.sent.map(({ request }) => boundsOf(request.range).join("..")),
    ["a..b", "k..k\0"],
  );
  const skipped: Buffer[] = [];
  await collect(cluster.client.range({}, { onSkipped: (prefix) => skipped.push(prefix) }));
  assert.deepEqual(skipped, [bytes("cache/")]);
});

test("an increment takes a TTL, and a number only if it is exact", async () => {
  const cluster = new ScriptedCluster([wire.IncrResponse.create({ value: 5n, ts: 200n })]);
  assert.deepEqual(await cluster.client.incr("n", -2, { ttlMs: 60 }), { value: 5n, ts: 200n });
  for (const by of [0.5, 2 ** 53, NaN, 2n ** 63n]) {
    await assert.rejects(cluster.client.incr("n", by), RangeError);
    await assert.rejects(cluster.client.txn({ then: [{ op: "incr", key: "n", by }] }), RangeError);
    await assert.rejects(cluster.client.map("m").incr("n", by), RangeError);
  }
  assert.deepEqual(
    cluster.sent.map(({ request }) => [request.by, request.ttlMs]),
    [[-2n, 60n]],
  );
});

test("a write without an ID is repeated only if it has changed nothing", async () => {
  const calls: ((client: nomad.Client) => Promise<unknown>)[] = [
    (client) => client.expire("k", 60),
    (client) => client.persist("k"),
    (client) => client.deletePrefix("k"),
    (client) => client.publish("c", "m"),
  ];
  for (const call of calls) {
    const cluster = new ScriptedCluster([refused, lost]);
    await assert.rejects(call(cluster.client), nomad.UnknownOutcomeError);
    assert.equal(cluster.sent.length, 2);
  }
});

test("an accepted write is a result without a value, or an immediate error without the option", async () => {
  const { client } = new ScriptedCluster([{ done: true, ts: 0n, value: 0n, result: 0n, acceptedCopies: 2 }]);
  const options = { allowAccepted: true };
  const results = [
    client.put("k", "v", options),
    client.delete("k", options),
    client.incr("k", 1, options),
    client.expire("k", 60),
    client.set("s").add("a"),
    client.map("m").incr("n"),
  ];
  for (const result of results) assert.deepEqual(await result, { done: true, acceptedCopies: 2 });
  const report = { code: "unknown_outcome", reason: "accepted", outcome: Outcome.OUTCOME_UNKNOWN };
  const cluster = new ScriptedCluster([nodeError(Status.UNKNOWN, report)]);
  await assert.rejects(cluster.client.incr("k"), { outcome: "unknown", reason: "accepted", hint: /allowAccepted/ });
  assert.deepEqual([cluster.sent.map(({ request }) => request.allowAccepted), cluster.time], [[false], 0]);
});

test("a schema violation and a duplicate have their own types", async () => {
  const types = { schema_violation: "SchemaViolationError", duplicate_value: "DuplicateValueError" };
  for (const [reason, name] of Object.entries(types)) {
    const { client } = new ScriptedCluster([nodeError(Status.INVALID_ARGUMENT, { reason, field: "email" })]);
    await assert.rejects(client.put("k", "v"), { name, field: "email", outcome: "nothing_changed" });
  }
});

test("a call that the node lacks fails at once", async () => {
  const old = new ScriptedCluster([noEndpoint]);
  await assert.rejects(old.client.set("s").add("a"), nomad.UnsupportedError);
  await assert.rejects(old.client.subscribe({ channels: "c" }), nomad.UnsupportedError);
  assert.equal(old.time, 0);
});

test("an update of a collection keeps its ID after a lost response, and takes a string as one element", async () => {
  const cluster = new ScriptedCluster([lost, { result: 1n, ts: 200n }]);
  assert.deepEqual(await cluster.client.list("l").pushFront("ab"), { count: 1, ts: 200n });
  assert.deepEqual(cluster.ids, [
    [1n, false],
    [1n, true],
  ]);
  await cluster.client.map("m").put({ a: "1" });
  await cluster.client.map("m").put(new Map([["a", "1"]]));
  const mapPut = [CollectionOperation.COLLECTION_OPERATION_MAP_PUT, [{ name: bytes("a"), value: bytes("1") }]];
  assert.deepEqual(
    cluster.sent.slice(1).map(({ request }) => [request.operation, request.elements]),
    [
      [CollectionOperation.COLLECTION_OPERATION_LIST_PUSH_FRONT, [{ name: bytes(""), value: bytes("ab") }]],
      mapPut,
      mapPut,
    ],
  );
});

test("all pages of a collection are read at the timestamp of the first, unless the read is local", async () => {
  const first = CollectionReadResponse.create({ elements: [{ name: bytes("a") }], nextCursor: 5n, at: 9n });
  const last = CollectionReadResponse.create({ elements: [{ name: bytes("b") }], at: 9n });
  for (const local of [false, true]) {
    const cluster = new ScriptedCluster([first, last]);
    assert.deepEqual(await collect(cluster.client.set("s").members({ local })), [bytes("a"), bytes("b")]);
    const { cursor, at } = cluster.sent[1]?.request ?? {};
    assert.deepEqual([cursor, at], [5n, local ? 0n : 9n]);
  }
});

test("a subscription is active when it is returned, and reports a gap once it is active again", async () => {
  const subscribed = SubscribeResponse.create({ subscribed: true });
  const message = (text: string) => SubscribeResponse.create({ messages: [{ message: bytes(text) }] });
  const cluster = new ScriptedCluster([
    refused,
    [subscribed, message("a"), SubscribeResponse.create(), lost],
    refused,
    [subscribed, message("b")],
    nodeError(Status.PERMISSION_DENIED, {}),
  ]);
  const subscription = await cluster.client.subscribe({ channels: "c", patterns: ["p*"] });
  assert.equal(cluster.sent.length, 2);
  const events: string[] = [];
  await assert.rejects(async () => {
    for await (const event of subscription) events.push(event.kind === "gap" ? "gap" : event.message.toString());
  }, nomad.AccessError);
  assert.deepEqual(events, ["a", "gap", "b"]);
});
