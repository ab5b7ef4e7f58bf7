// Repeats a call of the TypeScript SDK. `calls/main.go` describes the requests and the reports.
//
//     node calls.mjs SDK_FOLDER CONTEXT
import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";

const { Client } = await import(`${process.argv[2]}/dist/src/index.js`);
const db = await Client.connect(process.argv[3]);

async function sum(items, size = () => 1) {
  let total = 0;
  for await (const item of items) total += size(item);
  return total;
}

async function newCall(request, signal) {
  const { text } = request;
  const [value, ttlMs] = [Buffer.from(request.value), request.ttl_seconds * 1000 || undefined];
  const messages = request.call === "publish" && (await db.subscribe({ channels: request.keys[0] }, { signal }))[Symbol.asyncIterator]();
  const changes = (event) => event.changes.length;
  return {
    put: ([key]) => db.put(key, value, { ttlMs }),
    get: async ([key]) => (await db.get(key)).value.length,
    "put-delete": ([key]) => db.put(key, value).then(() => db.delete(key)),
    cas: ([key]) => db.put(key, value, { if: { value } }),
    expire: ([key]) => db.expire(key, ttlMs),
    incr: ([key]) => db.incr(key),
    "get-many": async (keys) => (await db.getMany(keys)).length,
    async batch(keys) {
      const batch = db.batch();
      for (const key of keys) await batch.put(key, value);
      await batch.flush();
    },
    range: ([prefix]) => sum(db.range({ prefix })),
    count: ([prefix]) => db.count({ prefix }),
    "delete-prefix": ([prefix]) => db.deletePrefix(prefix),
    txn: (keys) => db.txn({ if: [{ key: keys[0], exists: true }], then: keys.map((key) => ({ op: "put", key, value })) }),
    update: (keys) =>
      db.transaction(async (tx) => {
        for (const key of keys) {
          await tx.get(key);
          tx.put(key, value);
        }
      }),
    "set-add": ([key]) => db.set(key).add(randomUUID()),
    "set-members": ([key]) => sum(db.set(key).members()),
    "map-put": ([key]) => db.map(key).put({ [text]: randomUUID() }),
    "map-get": async ([key]) => (await db.map(key).get(text)).length,
    "list-push": ([key]) => db.list(key).push(value),
    "list-items": ([key]) => sum(db.list(key).items()),
    query: () => sum(db.query(text)),
    cypher: ([graph]) => sum(db.graph(graph).query(text)),
    "put-vertex": ([graph]) => db.graph(graph).putVertex({ id: randomUUID(), properties: { text: request.value } }),
    "put-edge": ([graph]) => db.graph(graph).putEdge({ from: text, type: "likes", to: text }),
    publish: async ([channel]) => (await db.publish(channel, value)) && (await messages.next()).value.message.length,
    lock: async ([name]) => (await db.lock(name)).release(),
    register: async ([key]) => (await db.register(key, value)).release(),
    watch: ([prefix]) => sum(db.watch({ prefix }, { after: BigInt(request.after), once: true }), changes),
    feed: ([name]) => sum(db.follow(name, { once: true }), changes),
  }[request.call];
}

async function measure(request, signal) {
  const { callers, keys } = request;
  const call = await newCall(request, signal);
  const [latencies, start, cpuBefore] = [[], performance.now(), process.cpuUsage()];
  async function repeat(_, caller) {
    for (let index = caller; ; index += callers) {
      const began = performance.now();
      const result = await call(keys[index % keys.length]);
      const ended = performance.now();
      latencies.push(Math.round((ended - began) * 1000));
      if (ended > start + request.seconds * 1000) return result;
    }
  }
  const [last] = await Promise.all(Array.from({ length: callers }, repeat));
  const { user, system } = process.cpuUsage(cpuBefore);
  return {
    latencies_us: latencies,
    in_time: latencies.length - callers,
    seconds: (performance.now() - start) / 1000,
    cpu_seconds: (user + system) / 1e6,
    received: typeof last === "number" ? last : 0,
  };
}

for await (const line of createInterface({ input: process.stdin })) {
  const ending = new AbortController();
  console.log(JSON.stringify(await measure(JSON.parse(line), ending.signal).catch((error) => ({ error: String(error) }))));
  ending.abort();
}
db.close();
