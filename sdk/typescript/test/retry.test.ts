// Which failures are retried, with which write ID, and what the caller learns.

import assert from "node:assert/strict";
import { test } from "node:test";

import { status as Status } from "@grpc/grpc-js";

import { Interruption } from "../src/failure.js";
import { Outcome } from "../src/generated/nomad/v1/error.js";
import { AccessError, type CallEvent, ClosedError, UnavailableError, UnknownOutcomeError } from "../src/index.js";
import { conflict, lost, nodeError, refused, ScriptedCluster, unavailable } from "./scripted-cluster.js";

const done = { done: true, ts: 200n, results: [] };
const forbidden = nodeError(Status.PERMISSION_DENIED, { code: "forbidden", requestId: "r1" });

test("a lost response is retried at another gateway with the same ID", async () => {
  const cluster = new ScriptedCluster([lost, done]);
  assert.deepEqual(await cluster.client.put("k", "v"), { done: true, ts: 200n });
  const [first, second] = cluster.sent;
  assert.equal(first?.request.id?.retry, false);
  assert.deepEqual(second?.request, { ...first.request, id: { ...first.request.id, retry: true } });
  assert.notEqual(first.gateway, second.gateway);
});

test("a write that certainly failed gets a new sequence number", async () => {
  const cluster = new ScriptedCluster([unavailable, refused, done]);
  await cluster.client.put("k", "v");
  assert.deepEqual(cluster.ids, [
    [1n, false],
    [2n, false],
    [3n, false],
  ]);
  assert.equal(cluster.sent[2]?.request.id?.lowestAwaited, 3n);
});

test("only a conclusive error ends the doubt", async () => {
  const aborted = nodeError(Status.UNAVAILABLE, { retryable: true, conclusive: true });
  const cluster = new ScriptedCluster([lost, unavailable, refused, aborted, done]);
  await cluster.client.put("k", "v");
  assert.deepEqual(cluster.ids, [
    [1n, false],
    [1n, true],
    [1n, true],
    [1n, true],
    [2n, false],
  ]);
});

test("an error that is not conclusive leaves the outcome unknown", async () => {
  const cluster = new ScriptedCluster([lost, forbidden]);
  await assert.rejects(cluster.client.incr("k"), {
    name: "UnknownOutcomeError",
    outcome: "unknown",
    code: "forbidden",
  });
  assert.ok(cluster.ids.every(([sequence]) => sequence === 1n));
});

test("an unspecified outcome is unknown, and the error keeps the transaction's name", async () => {
  const unspecified = nodeError(Status.UNKNOWN, { outcome: Outcome.OUTCOME_UNSPECIFIED, transaction: "t1" });
  const { client } = new ScriptedCluster([unspecified, unavailable, refused]);
  await assert.rejects(client.txn({}), { outcome: "unknown", transaction: "t1" });
});

test("a write that was never sent changed nothing, and its retries back off within the timeout", async () => {
  const cluster = new ScriptedCluster([refused], { timeoutMs: 5000 });
  await assert.rejects(cluster.client.put("k", "v"), UnavailableError);
  assert.deepEqual(cluster.sleeps.slice(0, 9), [5, 10, 20, 40, 80, 160, 320, 500, 500]);
  assert.ok(cluster.time > 4900 && cluster.time < 5000);
});

test("a permanent error is not retried", async () => {
  const cluster = new ScriptedCluster([forbidden]);
  await assert.rejects(cluster.client.put("k", "v"), AccessError);
  await assert.rejects(cluster.client.get("k"), { outcome: "nothing_changed", requestId: "r1" });
  assert.equal(cluster.sent.length, 2);
});

test("an error has the reason that the node reports", async () => {
  const details = { reason: "duplicate_value", schema: "users", field: "email" };
  const cluster = new ScriptedCluster([nodeError(Status.INVALID_ARGUMENT, { code: "invalid", ...details })]);
  await assert.rejects(cluster.client.put("k", "v"), details);
});

test("a retry waits as long as the node advises", async () => {
  const limited = nodeError(Status.RESOURCE_EXHAUSTED, { code: "rate_limited", retryable: true, retryAfterMs: 700n });
  const cluster = new ScriptedCluster([limited], { timeoutMs: 1000 });
  await assert.rejects(cluster.client.get("k"), { code: "rate_limited" });
  assert.deepEqual(cluster.sleeps, [700]);
});

test("a conditional transaction is retried after a conflict", async () => {
  const cluster = new ScriptedCluster([conflict, { ...done, resultsMissing: true }]);
  assert.deepEqual(await cluster.client.txn({}), { done: true, ts: 200n, results: undefined });
  assert.deepEqual(cluster.ids, [
    [1n, false],
    [2n, false],
  ]);
});

test("aborting reports the signal's reason, unless the write is in doubt", async () => {
  const reason = new Error("stop");
  const abortAfter = (failure: Error): Promise<unknown> => {
    const controller = new AbortController();
    const reply = (): Error => {
      controller.abort(reason);
      return failure;
    };
    return new ScriptedCluster([reply]).client.put("k", "v", { signal: controller.signal });
  };
  await assert.rejects(abortAfter(refused), (error) => error === reason);
  await assert.rejects(abortAfter(lost), { outcome: "unknown", cause: reason });
  await assert.rejects(abortAfter(new Interruption(reason)), { outcome: "unknown", cause: reason });
});

test("closing the client leaves a write in doubt unknown, and rejects new calls", async () => {
  const reply = (): Error => {
    cluster.client.close();
    return lost;
  };
  const cluster: ScriptedCluster = new ScriptedCluster([reply]);
  await assert.rejects(cluster.client.put("k", "v"), UnknownOutcomeError);
  await assert.rejects(cluster.client.put("k", "v"), ClosedError);
});

test("a write carries a recent timestamp", async () => {
  const cluster = new ScriptedCluster([done], { discovery: false });
  await cluster.client.put("k", "v");
  cluster.seen = 300n;
  await cluster.client.put("k", "v");
  cluster.time += 30_000;
  await cluster.client.put("k", "v");
  assert.deepEqual(
    cluster.sent.map(({ request }) => request.id?.firstSeen),
    [100n, 200n, 300n],
  );
});

test("a hook that throws does not fail the write or silence other hooks", async () => {
  const calls: CallEvent[] = [];
  const hooks = [{ onCall: () => assert.fail("broken hook") }, { onCall: (event: CallEvent) => calls.push(event) }];
  const warned = new Promise<Error>((resolve) => process.once("warning", resolve));
  await new ScriptedCluster([lost, done], { hooks }).client.put("k", "v");
  assert.deepEqual(calls.at(-1), { method: "put", attempts: 2, durationMs: 5, ok: true });
  assert.match(String(await warned), /broken hook/);
});

test("arguments that would silently change a write's meaning are rejected", async () => {
  const cluster = new ScriptedCluster([done]);
  await assert.rejects(cluster.client.put("k", "v", { if: { ts: undefined as never } }), TypeError);
  await assert.rejects(cluster.client.put("k", "v", { ttlMs: 0 }), RangeError);
  await assert.rejects(cluster.client.put("k", 7 as never), TypeError);
  assert.throws(() => cluster.client.range("prefix" as never), TypeError);
  assert.deepEqual(cluster.sent, []);
});
