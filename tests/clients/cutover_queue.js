// The application of cutover.py: a BullMQ producer with workers, and a lease that is renewed constantly. It obeys these
// lines on standard input, and confirms each with a line on standard output:
//
//   start HOST:PORT   use this server
//   stop              finish the current jobs, and stop writing
//   check             wait for all jobs, and check that each has run exactly once
import { createInterface } from "node:readline";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const LEASE_MS = Number(process.argv[2]);
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const runs = new Map();
let added = 0;
let hasLease = false;

function check(condition, message) {
  if (!condition) throw new Error(message);
}

async function processJob(job) {
  await pause(2);
  if (job.data.fails && job.attemptsMade === 0) throw new Error("deliberate failure of the first attempt");
  runs.set(job.data.n, (runs.get(job.data.n) ?? 0) + 1);
}

async function start(address) {
  const [host, port] = address.split(":");
  const connection = { host, port: Number(port), maxRetriesPerRequest: null };
  const queue = new Queue("work", { connection, streams: { events: { maxLen: 500 } } });
  const worker = new Worker("work", processJob, { connection, concurrency: 8 });
  worker.on("error", (error) => check(false, error));
  const redis = new Redis(connection);

  async function step() {
    const n = added + 1;
    const options = [{ priority: 1 }, { delay: 300 }, { attempts: 3, backoff: 20 }][n % 3];
    await queue.add("job", { n, fails: n % 3 === 2 }, { ...options, removeOnComplete: 200 });
    added = n;
    const held = hasLease ? await redis.pexpire("lease", LEASE_MS) : await redis.set("lease", "held", "PX", LEASE_MS);
    check(held, "the lease was lost");
    hasLease = true;
  }

  await step();
  let isProducing = true;
  const producer = (async () => {
    while (isProducing) await step().then(() => pause(5));
  })();
  const stopProducer = () => ((isProducing = false), producer);
  const stop = () => stopProducer().then(() => Promise.all([worker.close(), queue.close(), redis.quit()]));
  return { queue, stopProducer, stop };
}

let current;
for await (const line of createInterface({ input: process.stdin })) {
  const [command, address] = line.split(" ");
  if (command === "start") current = await start(address);
  if (command === "check") {
    await current.stopProducer();
    const unfinished = () => current.queue.getJobCountByTypes("waiting", "active", "delayed", "prioritized");
    while ((await unfinished()) > 0) await pause(100);
    check(runs.size === added, `${added - runs.size} of ${added} jobs were lost`);
    check([...runs.values()].every((times) => times === 1), "a job ran twice");
  }
  if (command !== "start") await current.stop();
  console.log(`${added} jobs`);
}
