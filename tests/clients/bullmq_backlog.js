// Runs one step on a long BullMQ queue for benches/applications.py, and prints its duration in seconds.
//
//     node bullmq_backlog.js STEP JOBS
import { once } from "node:events";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";
import { check, gateways, pause } from "./gateways.js";

const BULK_JOBS = 500;
const KEPT_JOBS = 100;
const [step, jobs] = [process.argv[2], Number(process.argv[3])];
const queues = gateways.map((connection) => new Queue("backlog", { connection }));
const [queue] = queues;
const range = (length) => [...Array(length).keys()];

async function seconds(action) {
  const start = performance.now();
  await action();
  return (performance.now() - start) / 1000;
}

// Adds the backlog through all gateways at once.
async function fill(opts) {
  const size = Math.min(BULK_JOBS, Math.ceil(jobs / queues.length));
  const remaining = range(jobs).map((n) => ({ name: "backlog", data: { n }, opts }));
  const add = async (target) => {
    while (remaining.length) await target.addBulk(remaining.splice(0, size));
  };
  await Promise.all(queues.map(add));
}

// Adds ten jobs a second through each of `targets` while `action` runs. Returns the number of added jobs.
async function besideProducers(targets, action) {
  let [added, isDone] = [0, false];
  const producers = targets.map(async (target) => {
    for (; !isDone; await pause(100)) {
      await target.add("live", {});
      added += 1;
    }
  });
  while (added < 3 * targets.length) await pause(10);
  await action();
  isDone = true;
  await Promise.all(producers);
  return added;
}

// Starts a worker on each of `targets`. The program fails if a job fails or runs twice.
function startWorkers(targets, options) {
  const started = new Set();
  let completed = 0;
  const handle = async ({ id }) => {
    check(!started.has(id), `job ${id} ran twice`);
    started.add(id);
  };
  const workers = targets.map((connection) =>
    new Worker("backlog", handle, { connection, concurrency: 16, ...options })
      .on("completed", () => (completed += 1))
      .on("failed", (_, error) => void Promise.reject(error))
      .on("error", (error) => void Promise.reject(error)),
  );
  const complete = async (count) => {
    while (completed < count) await pause(10);
  };
  return { workers, complete };
}

async function checkOnlyCompleted(expected) {
  const { completed, ...others } = await queue.getJobCounts();
  check(completed === expected, `${completed} completed jobs are stored instead of ${expected}`);
  check(!Object.values(others).some(Boolean), `jobs remain: ${JSON.stringify(others)}`);
}

async function processAll(producers) {
  const { complete } = startWorkers(gateways);
  let total = jobs;
  const elapsed = await seconds(async () => {
    total += await besideProducers(producers, () => complete(jobs));
    await complete(total);
  });
  await checkOnlyCompleted(total);
  return elapsed;
}

async function timeBesideProducer(action) {
  let elapsed;
  await besideProducers(queues.slice(-1), async () => (elapsed = await seconds(action)));
  return elapsed;
}

async function removeAll(remove) {
  await fill();
  const elapsed = await timeBesideProducer(remove);
  check((await queue.getWaiting()).every(({ name }) => name === "live"), "jobs of the backlog remain");
  return elapsed;
}

const steps = {
  add: () => seconds(fill),
  process: () => processAll([]),
  "process-beside-producers": () => processAll(queues),
  drain: () => removeAll(() => queue.drain()),
  clean: () => removeAll(() => queue.clean(0, 0, "wait")),

  async due() {
    await fill({ delay: 1 });
    return timeBesideProducer(() => once(startWorkers(gateways.slice(0, 1)).workers[0], "active"));
  },

  async trim() {
    // Writing the completed jobs directly is much quicker than running them.
    const client = new Redis(gateways[0]);
    for (const remaining = range(jobs); remaining.length; ) {
      const bulk = remaining.splice(0, BULK_JOBS);
      await Promise.all(bulk.map((n) => client.hset(queue.toKey(`old${n}`), { name: "old", data: "{}", finishedOn: n })));
      await client.zadd(queue.toKey("completed"), ...bulk.flatMap((n) => [n, `old${n}`]));
    }
    await queue.addBulk(range(KEPT_JOBS).map(() => ({ name: "new", data: {} })));
    const { complete } = startWorkers(gateways.slice(0, 1), { removeOnComplete: { count: KEPT_JOBS } });
    const elapsed = await seconds(() => complete(KEPT_JOBS));
    await checkOnlyCompleted(KEPT_JOBS);
    check(!(await client.exists(queue.toKey("old0"), queue.toKey(`old${jobs - 1}`))), "an old job remains");
    return elapsed;
  },
};

await Promise.all(queues.map((target) => target.waitUntilReady()));
process.stdout.write(`${await steps[step]()}\n`, () => process.exit(0));
