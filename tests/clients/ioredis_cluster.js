// Tests the cluster client of ioredis, which is given only the node that will be killed.
import { Cluster } from "ioredis";
import { begin, ca, check, doomed, shouldStop, user } from "./gateways.js";

const keys = [...Array(20).keys()].map((n) => `io:cluster:${n}`);
const client = new Cluster([doomed], {
  slotsRefreshInterval: 1000,
  scaleReads: "all",
  redisOptions: { ...user, ...(ca && { tls: { ca } }) },
});
await client.del("io:rounds");
check(client.nodes().length >= 3, `the client knows ${client.nodes().length} nodes`);
begin();

// The client repeats a command whose connection has failed, so all writes are idempotent.
let rounds = 0;
let longestMs = 0;
while (!shouldStop()) {
  rounds += 1;
  const start = Date.now();
  await Promise.all(keys.map((key) => client.set(key, rounds)));
  // Unlike those of Redis, the replicas return every acknowledged write.
  const values = await Promise.all(keys.map((key) => client.get(key)));
  check(values.every((value) => Number(value) === rounds), `round ${rounds}: read ${values}`);
  await client.eval("return redis.call('sadd', KEYS[1], ARGV[1])", 1, "io:rounds", rounds);
  longestMs = Math.max(longestMs, Date.now() - start);
}
check((await client.scard("io:rounds")) === rounds, "an acknowledged write is missing");
check(longestMs < 10_000, `a round took ${longestMs} ms`);
const listed = await Promise.all(client.nodes("master").map((node) => node.keys("io:cluster:*")));
check(listed.flat().length === keys.length, `the primaries list ${listed.flat().length} keys`);
console.log(`${rounds} rounds, the longest of ${longestMs} ms`);
client.disconnect();
