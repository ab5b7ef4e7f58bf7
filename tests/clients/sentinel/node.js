// Writes through the Sentinel clients of ioredis and node-redis until it is killed; see `failover.py`.
import Redis from "ioredis";
import { createSentinel } from "redis";
import { ca, gateways, pause, user } from "../gateways.js";

async function write(name, client, clientId) {
  const report = (error) => console.error(name, error.message);
  client.on("error", report);
  for (;;) {
    try {
      const id = await clientId();
      await client.incr(`count:${name}`);
      console.log(`${name} ${id}`);
    } catch (error) {
      report(error);
    }
    await pause(100);
  }
}

function ioredis(name, timeouts) {
  const client = new Redis({
    name: "mymaster",
    sentinels: gateways.map((gateway) => ({ ...gateway })),
    sentinelUsername: user.username,
    sentinelPassword: user.password,
    ...user,
    tls: { ca },
    sentinelTLS: { ca },
    enableTLSForSentinelMode: true,
    ...timeouts,
  });
  return write(name, client, () => client.client("ID"));
}

async function nodeRedis(name, scanInterval, connectTimeout) {
  const options = { ...user, socket: { tls: true, ca, connectTimeout } };
  const client = createSentinel({
    name: "mymaster",
    sentinelRootNodes: gateways.map((gateway) => ({ ...gateway })),
    scanInterval,
    nodeClientOptions: options,
    sentinelClientOptions: options,
  });
  await client.connect();
  return write(name, client, () => client.clientId());
}

await Promise.all([
  ioredis("ioredis"),
  ioredis("ioredis+timeout", { socketTimeout: 5000, connectTimeout: 1000, sentinelCommandTimeout: 1000 }),
  nodeRedis("node-redis"),
  nodeRedis("node-redis+timeout", 3000, 1000),
]);
