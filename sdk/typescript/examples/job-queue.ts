// A durable job queue with competing workers. Each job is the path of a file, and its result is the file's SHA-256.
//
//   node dist/examples/job-queue.js CONTEXT add FILE...
//   node dist/examples/job-queue.js CONTEXT work       (start any number; each exits when the queue is empty)
//   node dist/examples/job-queue.js CONTEXT results
//
// A worker claims a job with a lease that expires, so the job of a crashed worker goes to another one. A transaction
// records the result only while the worker holds the lease, so each job is completed exactly once.

import { createHash, randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { resolve } from "node:path";

import { Client } from "nodenomad";

const JOBS = "queue/job/";
const LEASES = "queue/lease/";
const RESULTS = "queue/result/";
const COMPLETED = "queue/completed";
const LEASE_MS = 10_000;

async function add(client: Client, files: string[]): Promise<void> {
  const batch = client.batch();
  for (const file of files) await batch.put(JOBS + resolve(file), "");
  await batch.flush();
  console.log(`added ${files.length} jobs`);
}

async function work(client: Client): Promise<void> {
  const worker = randomUUID();
  for (;;) {
    const at = await client.snapshot();
    let jobs = 0;
    let claimed = 0;
    for await (const { key } of client.range({ prefix: JOBS }, { at, limit: 100, keysOnly: true })) {
      const file = key.toString().slice(JOBS.length);
      jobs += 1;
      const claim = await client.txn({
        if: [
          { key, exists: true },
          { key: LEASES + file, exists: false },
        ],
        then: [{ op: "put", key: LEASES + file, value: worker, ttlMs: LEASE_MS }],
      });
      if (!claim.done) continue;
      claimed += 1;
      if (await complete(client, worker, file, await digest(file))) console.log(`completed ${file}`);
    }
    if (jobs === 0) return;
    if (claimed === 0) await waitForRelease(client, at);
  }
}

async function digest(file: string): Promise<string> {
  try {
    return createHash("sha256")
      .update(await readFile(file))
      .digest("hex");
  } catch (error) {
    return `failed: ${String(error)}`;
  }
}

function complete(client: Client, worker: string, file: string, result: string): Promise<boolean> {
  return client.transaction(async (tx) => {
    if ((await tx.get(LEASES + file))?.toString() !== worker) return false;
    const completed = BigInt((await tx.get(COMPLETED))?.toString() ?? 0);
    tx.put(COMPLETED, String(completed + 1n));
    tx.put(RESULTS + file, result);
    tx.delete(JOBS + file);
    tx.delete(LEASES + file);
    return true;
  });
}

/** Waits until a lease ends. Starting at the snapshot's timestamp means that no release can be missed. */
async function waitForRelease(client: Client, after: bigint): Promise<void> {
  for await (const { changes } of client.watch({ prefix: LEASES }, { after })) {
    if (changes.some((change) => change.kind !== "put")) return;
  }
}

async function results(client: Client): Promise<void> {
  const at = await client.snapshot();
  for await (const { key, value } of client.range({ prefix: RESULTS }, { at })) {
    console.log(`${value.toString()}  ${key.toString().slice(RESULTS.length)}`);
  }
  console.log(`${(await client.get(COMPLETED, { at }))?.value.toString() ?? 0} jobs completed`);
}

const [context, name = "", ...files] = process.argv.slice(2);
const command = new Map([
  ["add", add],
  ["work", work],
  ["results", results],
]).get(name);
if (context === undefined || command === undefined) {
  console.error("usage: job-queue CONTEXT (add FILE... | work | results)");
  process.exit(2);
}
const client = await Client.connect(context);
try {
  await command(client, files);
} finally {
  client.close();
}
