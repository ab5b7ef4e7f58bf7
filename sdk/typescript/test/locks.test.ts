// Locks, elections and registrations: their requests, and the times of renewals and losses.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { status as Status } from "@grpc/grpc-js";

import { LockResponse } from "../src/generated/nomad/v1/coordination.js";
import { AlreadyRegisteredError, type Lease, LeaseLostError, UnknownOutcomeError } from "../src/index.js";
import { lost, nodeError, refused, ScriptedCluster } from "./scripted-cluster.js";

const fence = { key: Buffer.from("/locks/l"), value: Buffer.from("ticket") };
const held = LockResponse.create({ held: true, holder: "me", token: 7n, fenceKey: fence.key, fenceValue: fence.value });
const busy = LockResponse.create({ holder: "other" });
const forbidden = nodeError(Status.PERMISSION_DENIED, { code: "forbidden" });

async function loss(lease: Lease): Promise<unknown> {
  if (!lease.signal.aborted) await once(lease.signal, "abort");
  return lease.signal.reason;
}

/** A response that takes virtual time. */
function after(ms: number, cluster: () => ScriptedCluster, response: object) {
  return () => {
    cluster().time += ms;
    return response;
  };
}

/** Stops the virtual clock, so that no lease is renewed. */
function frozen(cluster: ScriptedCluster): ScriptedCluster {
  cluster.sleep = () => new Promise(() => undefined);
  return cluster;
}

test("a lock waits under one holder ID, renews after each third of its TTL, and is lost by a denial", async () => {
  const cluster = new ScriptedCluster([busy, busy, held, held, held, busy]);
  const lock = await cluster.client.campaign("l", "address", { ttlMs: 3000 });
  assert.deepEqual([lock.id, lock.token, lock.condition], ["me", 7n, fence]);
  assert.ok((await loss(lock)) instanceof LeaseLostError);
  assert.deepEqual(
    cluster.sent.map(({ method, time, request }) => [method, time, request.waitMs, request.value?.toString()]),
    [
      ...Array.from({ length: 3 }, () => ["acquireLock", 0, 1000n, "address"]),
      ...[1000, 2000, 3000].map((time) => ["renewLock", time, undefined, undefined]),
    ],
  );
  await lock.release();
  await lock.release();
  assert.deepEqual(cluster.methods.slice(6), ["releaseLock"]);
  assert.equal(new Set(cluster.sent.map(({ request }) => request.holder)).size, 1);
});

test("a lock that cannot be renewed is lost after two thirds of its TTL, counted from the request", async () => {
  for (const failure of [refused, forbidden]) {
    const cluster: ScriptedCluster = new ScriptedCluster([after(900, () => cluster, held), failure]);
    const reason = await loss(await cluster.client.lock("l", { ttlMs: 3000 }));
    assert.equal(cluster.time, 2000);
    assert.ok(reason instanceof LeaseLostError && reason.cause instanceof Error);
    assert.ok(cluster.sent.length > 3 && !cluster.methods.includes("releaseLock"));
  }
});

test("the signal reports a loss before any timer has fired, and when the client is closed", async () => {
  const cluster = frozen(new ScriptedCluster([held]));
  const stalled = await cluster.client.lock("a", { ttlMs: 3000 });
  const open = await cluster.client.lock("b");
  cluster.time = 2000;
  assert.deepEqual([stalled.signal.aborted, open.signal.aborted], [true, false]);
  await assert.rejects(stalled.proclaim("v"), LeaseLostError);
  cluster.client.close();
  assert.match(String(open.signal.reason), /client is closed/);
  assert.notEqual(cluster.sent[0]?.request.holder, cluster.sent[1]?.request.holder);
});

test("a grant that took more than half of the TTL is renewed before it is used", async () => {
  const cluster: ScriptedCluster = frozen(new ScriptedCluster([after(2500, () => cluster, held), held]));
  const lock = await cluster.client.lock("l", { ttlMs: 3000 });
  assert.deepEqual([cluster.methods, lock.signal.aborted], [["acquireLock", "acquireLock"], false]);
});

test("a contender that gives up leaves the queue, unless it has only tried once", async () => {
  const single = new ScriptedCluster([busy]);
  assert.equal(await single.client.tryLock("l"), undefined);
  assert.deepEqual(single.methods, ["acquireLock"]);
  const repeated = new ScriptedCluster([lost, busy]);
  assert.equal(await repeated.client.tryLock("l"), undefined);
  assert.deepEqual(repeated.methods, ["acquireLock", "acquireLock", "releaseLock"]);
  const waiting: ScriptedCluster = new ScriptedCluster([after(1000, () => waiting, busy)]);
  assert.equal(await waiting.client.tryLock("l", { ttlMs: 3000, waitMs: 1500 }), undefined);
  assert.deepEqual(
    waiting.sent.map(({ method, request }) => request.waitMs ?? method),
    [1000n, 500n, "releaseLock"],
  );
});

test("an aborted wait releases at once, and again after its request has ended", async () => {
  let respond: (response: object) => void = () => undefined;
  const cluster = new ScriptedCluster([new Promise((resolve) => (respond = resolve)), {}]);
  const controller = new AbortController();
  const waiting = cluster.client.lock("l", { signal: controller.signal });
  await setImmediate();
  controller.abort("stop");
  await assert.rejects(waiting, (error) => error === "stop");
  assert.deepEqual(cluster.methods, ["acquireLock", "releaseLock"]);
  respond(held);
  await setImmediate();
  assert.deepEqual(cluster.methods, ["acquireLock", "releaseLock", "releaseLock"]);
});

test("a denied proclamation loses the lock, and one that stays in doubt has an unknown outcome", async () => {
  const denied = await frozen(new ScriptedCluster([held, held, busy])).client.lock("l");
  await denied.proclaim("first");
  await assert.rejects(denied.proclaim("second"), (error) => error === denied.signal.reason);
  const doubtful = await frozen(new ScriptedCluster([held, lost])).client.lock("l");
  await assert.rejects(doubtful.proclaim("v", { timeoutMs: 1 }), UnknownOutcomeError);
});

test("a lock is a condition of both kinds of transaction", async () => {
  const replies = [{ done: true, results: [] }, { at: 9n }, { row: fence }, { ts: 10n }, { at: 10n }, {}];
  const cluster = new ScriptedCluster(replies);
  await cluster.client.txn({ if: [fence] });
  assert.deepEqual(cluster.sent[0]?.request.conditions?.[0]?.condition?.value, fence.value);
  const write = () =>
    cluster.client.transaction(async (tx) => {
      await tx.requireLock({ condition: fence });
      tx.put("k", "v");
    });
  await write();
  assert.deepEqual(cluster.sent[3]?.request.reads, [{ key: fence.key }]);
  await assert.rejects(write(), LeaseLostError);
  assert.equal(cluster.methods.at(-1), "get");
});

test("an observer gets each state once, also across a broken stream", async () => {
  const proclaimed = { ...held, value: Buffer.from("new") };
  const { client } = new ScriptedCluster([[busy, held, held, lost], [held, proclaimed, busy], forbidden]);
  const seen: (string | undefined)[] = [];
  await assert.rejects(async () => {
    for await (const holder of client.observeLock("l")) seen.push(holder?.value.toString());
  }, /AccessError/);
  assert.deepEqual(seen, [undefined, "", "new", undefined]);
});

test("a registration is renewed without creating its key again, and is refused for another value", async () => {
  const cluster = new ScriptedCluster([{ registered: true }, { registered: true }, { registered: false }]);
  const registration = await cluster.client.register("k", "v", { ttlMs: 3000 });
  await loss(registration);
  await registration[Symbol.asyncDispose]();
  assert.deepEqual(
    cluster.sent.map(({ method, request }) => request.renew ?? method),
    [false, true, true, "deregister"],
  );
  await assert.rejects(cluster.client.register("k", "other"), AlreadyRegisteredError);
});
