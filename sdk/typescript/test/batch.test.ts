// The groups of a batch: their bounds, their order, and failures.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { Batch, type BatchOptions } from "../src/batch.js";
import { NomadError, UnknownOutcomeError } from "../src/index.js";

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
