// Tests ioredis with Sentinel. The node that will be killed is both its primary and its first sentinel.
import Redis from "ioredis";
import { begin, ca, check, doomed, gateways, pause, shouldStop, user } from "./gateways.js";

const client = new Redis({
  name: "mymaster",
  sentinels: [doomed, ...gateways],
  sentinelUsername: user.username,
  sentinelPassword: user.password,
  ...user,
  ...(ca && { tls: { ca }, sentinelTLS: { ca }, enableTLSForSentinelMode: true }),
});
await client.del("io:sentinel");
check(client.stream.remotePort === doomed.port, "the primary is not the node that will be killed");
begin();

// The client repeats a command whose connection has failed, so all writes are idempotent.
let rounds = 0;
let longestMs = 0;
while (!shouldStop()) {
  rounds += 1;
  const start = Date.now();
  await client.sadd("io:sentinel", rounds);
  check((await client.scard("io:sentinel")) === rounds, "an acknowledged write is missing");
  longestMs = Math.max(longestMs, Date.now() - start);
  await pause(10);
}
check(longestMs < 10_000, `a round took ${longestMs} ms`);
console.log(`${rounds} rounds, the longest of ${longestMs} ms`);
client.disconnect();
