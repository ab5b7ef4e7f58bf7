// The circuit breaker and discovery.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { Breaker } from "../src/breaker.js";
import { nodeError, refused, ScriptedCluster, timedOut, unavailable } from "./scripted-cluster.js";

const FIRST = "127.0.0.1:1";

/** Reads several times, and returns how many attempts went to the first gateway. */
async function attemptsAtFirst(cluster: ScriptedCluster): Promise<number> {
  cluster.sent.length = 0;
  for (let read = 0; read < 10; read++) {
    await cluster.client.get("k");
    await setImmediate();
  }
  return cluster.sent.filter(({ gateway }) => gateway === FIRST).length;
}

test("only consecutive failures open a breaker, and a failed probe restarts the cooldown", () => {
  const changes: boolean[] = [];
  const breaker = new Breaker(2, 100, (open) => changes.push(open));
  breaker.recordFailure(0);
  breaker.recordAnswer();
  breaker.recordFailure(0);
  assert.deepEqual(changes, []);
  breaker.recordFailure(10);
  assert.deepEqual([breaker.needsProbe(109), breaker.needsProbe(110)], [false, true]);
  breaker.recordFailure(110);
  assert.deepEqual([breaker.needsProbe(209), breaker.needsProbe(210)], [false, true]);
  breaker.recordAnswer();
  assert.deepEqual(changes, [true, false]);
});

for (const failure of [refused, timedOut]) {
  test(`after "${failure.message}", a gateway is skipped until a probe succeeds`, async () => {
    const cluster = new ScriptedCluster([{}], { breakerThreshold: 2, breakerCooldownMs: 1000 });
    cluster.broken.set(FIRST, failure);
    assert.equal(await attemptsAtFirst(cluster), 2);
    cluster.time += 1000;
    assert.equal(await attemptsAtFirst(cluster), 0);
    cluster.broken.clear();
    assert.equal(await attemptsAtFirst(cluster), 0);
    cluster.time += 1000;
    assert.ok((await attemptsAtFirst(cluster)) >= 4);
    assert.deepEqual(cluster.breakers, [
      { gateway: FIRST, open: true },
      { gateway: FIRST, open: false },
    ]);
  });
}

test("a shard without a quorum opens no breaker, whether it causes errors or timeouts", async () => {
  for (const failure of [unavailable, timedOut]) {
    const cluster = new ScriptedCluster([failure], { breakerThreshold: 1 });
    await assert.rejects(cluster.client.get("k"), { name: "UnavailableError" });
    assert.deepEqual(cluster.breakers, []);
  }
});

test("a call keeps trying while all breakers are open", async () => {
  const cluster = new ScriptedCluster([refused, refused, refused, {}], { breakerThreshold: 1 });
  assert.equal(await cluster.client.get("k"), undefined);
  assert.deepEqual(
    cluster.breakers.map(({ open }) => open),
    [true, true, false],
  );
});

test("discovery follows the members, keeps the context's gateways, and never exposes the token", async () => {
  const cluster = new ScriptedCluster([{ ts: 1n }]);
  cluster.members = ["127.0.0.1:3", "192.0.2.1:7300", ""];
  await cluster.client.incr("k");
  assert.deepEqual(cluster.client.gateways, [FIRST, "127.0.0.1:2", "127.0.0.1:3"]);
  cluster.members = ["127.0.0.1:4"];
  cluster.time += 30_000;
  await attemptsAtFirst(cluster);
  assert.deepEqual(cluster.client.gateways, [FIRST, "127.0.0.1:2", "127.0.0.1:4"]);
});

test("discovery can be turned off", async () => {
  const cluster = new ScriptedCluster([{ ts: 1n }], { discovery: false });
  cluster.members = ["127.0.0.1:3"];
  await cluster.client.incr("k");
  assert.deepEqual(cluster.client.gateways, [FIRST, "127.0.0.1:2"]);
});

test("a gateway without a quorum is avoided for a while", async () => {
  const refusal = nodeError(unavailable.status, { ...unavailable.report, reason: "no_quorum" });
  const cluster = new ScriptedCluster([refusal, {}]);
  await cluster.client.get("k");
  const isolated = cluster.sent[0]?.gateway;
  for (const expected of [false, true]) {
    await attemptsAtFirst(cluster);
    assert.equal(cluster.sent.map(({ gateway }) => gateway).includes(isolated ?? ""), expected);
    cluster.time += 5000;
  }
});
