// The groups of a batch: their bounds, their order, and failures.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { status as Status } from "@grpc/grpc-js";

import { Batch, type BatchOptions } from "../src/batch.js";
import { BatchResponse, BatchState } from "../src/generated/nomad/v1/kv.js";
import { NomadError, SchemaViolationError, UnknownOutcomeError } from "../src/index.js";
import { lost, nodeError, ScriptedCluster } from "./scripted-cluster.js";

/** A batch whose groups stay in flight until the test ends them. */
function heldBatch(options: BatchOptions) {
  const groups: { keys: string; resolve: (value: undefined) => void; reject: (error: Error) => void }[] = [];
  const batch = new Batch((operations) => {
    const keys = operations.map(({ key }) => key.toString()).join("");
    return new Promise((resolve, reject) => groups.push({ keys, resolve, reject }));
  }, options);
  const started = async (): Promise<string[]> => {
    await setImmediate();
    return groups.map(({ keys }) => keys);
  };
  return { batch, groups, started };
}

test("groups are bounded by count and by size", async () => {
  const { batch, started } = heldBatch({ groupSize: 3, groupBytes: 10 });
  for (const key of "abcd") await batch.put(key, "");
  await batch.put("e", "larger than a group");
  assert.deepEqual(await started(), ["abc", "d", "e"]);
});

test("a write waits while the maximum number of groups is in flight", async () => {
  const { batch, groups, started } = heldBatch({ groupSize: 1, concurrency: 2 });
  await batch.put("a", "");
  await batch.put("b", "");
  const third = batch.put("c", "");
  assert.equal(await Promise.race([third, setImmediate("waiting")]), "waiting");
  groups[1]?.resolve(undefined);
  await third;
  assert.deepEqual(await started(), ["a", "b", "c"]);
});

test("a group waits for an earlier group with the same key", async () => {
  const { batch, groups, started } = heldBatch({ groupSize: 2 });
  for (const key of "abcdea") void batch.delete(key);
  assert.deepEqual(await started(), ["ab", "cd"]);
  groups[1]?.resolve(undefined);
  assert.deepEqual(await started(), ["ab", "cd"]);
  groups[0]?.resolve(undefined);
  assert.deepEqual(await started(), ["ab", "cd", "ea"]);
});

test("no group starts after a failure, and an unknown outcome takes precedence", async () => {
  const { batch, groups, started } = heldBatch({ groupSize: 2, concurrency: 2 });
  for (const key of "abcde") await batch.put(key, "");
  const flushed = assert.rejects(batch.flush(), UnknownOutcomeError);
  groups[0]?.reject(new NomadError("forbidden"));
  await setImmediate();
  groups[1]?.reject(new UnknownOutcomeError("lost"));
  await flushed;
  await assert.rejects(batch.put("f", ""), UnknownOutcomeError);
  assert.deepEqual(await started(), ["ab", "cd"]);
});

const { BATCH_STATE_COMMITTED: COMMITTED, BATCH_STATE_ACCEPTED: ACCEPTED } = BatchState;
const { BATCH_STATE_NOT_WRITTEN: NOT_WRITTEN, BATCH_STATE_UNKNOWN: UNKNOWN } = BatchState;
const notTransactional = nodeError(Status.INVALID_ARGUMENT, { code: "invalid", conclusive: true });

function response(states: BatchState[], error?: { code: string; retryable?: boolean }): BatchResponse {
  return BatchResponse.create({ results: states.map((state) => ({ state })), error });
}

async function write(cluster: ScriptedCluster, keys: string, groupSize = 2): Promise<Batch> {
  const batch = cluster.client.batch({ groupSize, concurrency: 1 });
  for (const key of keys) await batch.put(key, "v");
  await batch.flush();
  return batch;
}

test("a refusal says that nothing changed only if the batch has written nothing", async () => {
  const details = { code: "invalid", reason: "schema_violation", schema: "users", field: "age" };
  const violation = nodeError(Status.INVALID_ARGUMENT, details);
  await assert.rejects(write(new ScriptedCluster([violation]), "ab", 1), SchemaViolationError);
  await assert.rejects(write(new ScriptedCluster([{ done: true }, violation]), "ab", 1), {
    ...details,
    name: "IncompleteBatchError",
    outcome: "unknown",
    written: 1,
  });
});

test("keys that no transaction can write are sent as a batch, and only unwritten ones are sent again", async () => {
  const stopped = response([ACCEPTED, NOT_WRITTEN], { code: "unavailable", retryable: true });
  const cluster = new ScriptedCluster([notTransactional, stopped, response([COMMITTED])]);
  assert.equal((await write(cluster, "abc")).accepted, 1);
  assert.deepEqual(
    cluster.sent.map(({ method, request }) => request.operations?.map(({ key }) => key.toString()).join("") ?? method),
    ["txn", "ab", "b", "c"],
  );
});

test("a batch without an ID reports what its response proves, and is not repeated in doubt", async () => {
  const cases: [object, object][] = [
    [lost, { name: "UnknownOutcomeError" }],
    [response([NOT_WRITTEN, UNKNOWN], { code: "unavailable", retryable: true }), { name: "UnknownOutcomeError" }],
    [response([NOT_WRITTEN, NOT_WRITTEN], { code: "forbidden" }), { name: "AccessError" }],
    [response([COMMITTED, NOT_WRITTEN], { code: "disk_full" }), { name: "IncompleteBatchError", code: "disk_full" }],
  ];
  for (const [reply, expected] of cases) {
    const cluster = new ScriptedCluster([notTransactional, reply]);
    await assert.rejects(write(cluster, "ab"), expected);
    assert.deepEqual(cluster.methods, ["txn", "batch"]);
  }
});
