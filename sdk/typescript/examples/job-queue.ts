// A job queue with competing workers, which checks its own result. Each job is a word, and its result is its SHA-256.
//
//   nomad up --temporary -- node dist/examples/job-queue.js
//
// A worker locks a job, so the job of a crashed worker becomes free again. The lock is also a condition of the
// transaction that records the result, so each job is completed once, even if a worker was frozen and has lost its lock.

import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";

import { Client } from "nodenomad";

const ROOT = `example/${randomUUID()}/`;
const JOBS = ["alpha", "bravo", "charlie", "delta", "echo", "foxtrot"];

const digest = (job: string): string => createHash("sha256").update(job).digest("hex");

async function work(client: Client, name: string): Promise<void> {
  // Other programs can list the live workers under this prefix.
  const registration = await client.register(`${ROOT}workers/${name}`, String(process.pid));
  try {
    for await (const job of client.set(`${ROOT}jobs`).members({ signal: registration.signal })) {
      await complete(client, job.toString());
    }
  } finally {
    await registration.release();
  }
}

async function complete(client: Client, job: string): Promise<void> {
  const lock = await client.tryLock(ROOT + job);
  if (lock === undefined) return;
  try {
    const key = `${ROOT}results/${job}`;
    const { done } = await client.txn({
      if: [lock.condition, { key, exists: false }],
      then: [
        { op: "put", key, value: digest(job) },
        { op: "incr", key: `${ROOT}completed`, by: 1, ttlMs: 3_600_000 },
      ],
    });
    if (done) await client.publish(`${ROOT}progress`, job);
  } finally {
    await lock.release();
  }
}

const client = await Client.connect();
try {
  await client.set(`${ROOT}jobs`).add(JOBS);
  const progress = await client.subscribe({ channels: `${ROOT}progress` }, { signal: AbortSignal.timeout(60_000) });
  await Promise.all(["ann", "bob", "eve"].map((name) => work(client, name)));

  let reported = 0;
  for await (const event of progress) {
    // After a gap, only the stored results are reliable.
    if (event.kind === "gap") break;
    console.log(`completed ${event.message.toString()}`);
    if (++reported === JOBS.length) break;
  }

  const rows = await client.getMany([`${ROOT}completed`, ...JOBS.map((job) => `${ROOT}results/${job}`)]);
  const values = rows.map((row) => row?.value.toString());
  assert.deepEqual(values, [String(JOBS.length), ...JOBS.map(digest)]);
  assert.equal(await client.count({ prefix: `${ROOT}workers/` }), 0);
  await client.deletePrefix(ROOT, { timeoutMs: 60_000 });
  console.log(`all ${JOBS.length} jobs were completed once`);
} finally {
  client.close();
}
