// A call leaves a silent gateway early, and stays with a slow one. The servers run in this process, in real time.

import assert from "node:assert/strict";
import { describe, test, type TestContext } from "node:test";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";

import { Client } from "../src/client.js";
import * as wire from "../src/generated/nomad/v1/kv.js";

/** Longer than a verdict takes. */
const SLOW_MS = 2000;

interface Behavior {
  /** The time that the cluster's nth write takes, starting at 1. */
  writeMs(attempt: number): number;
  /** Whether the cluster's nth probe is answered, starting at 1. `isFirstNode` marks the node of the first write. */
  answersProbe(probe: number, isFirstNode: boolean): boolean;
}

async function connect(t: TestContext, nodes: number, behavior: Behavior) {
  const writes: { node: number; id: wire.WriteId | undefined }[] = [];
  const probes = { count: 0 };
  const gateways = [];
  for (let node = 0; node < nodes; node++) {
    const server = new grpc.Server();
    const write = (id: wire.WriteId | undefined, respond: () => void): void => {
      setTimeout(respond, behavior.writeMs(writes.push({ node, id }))).unref();
    };
    const methods: Pick<wire.KvServer, "gateways" | "incr" | "graphWrite"> = {
      gateways(_call, respond) {
        // The node of the first write stays frozen.
        if (writes[0]?.node !== node) respond(null, wire.GatewaysResponse.create({ seen: 1n }));
      },
      incr: (call, respond) => write(call.request.id, () => respond(null, wire.IncrResponse.create())),
      graphWrite: (_call, respond) => write(undefined, () => respond(null, wire.GraphWriteResponse.create())),
    };
    server.addService(wire.KvService, methods);
    const check: grpc.handleUnaryCall<Buffer, Buffer> = (call, respond) => {
      if (behavior.answersProbe(++probes.count, writes[0]?.node === node)) respond(null, call.request);
    };
    const identity = (bytes: Buffer): Buffer => bytes;
    server.register("/grpc.health.v1.Health/Check", check, identity, identity, "unary");
    const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
    gateways.push(`127.0.0.1:${port}`);
    t.after(() => server.forceShutdown());
  }
  const client = await Client.connect({ gateways, token: "secret" }, { timeoutMs: 60_000, attemptTimeoutMs: 60_000 });
  t.after(() => client.close());
  return { client, writes, probes };
}

void describe("liveness probes", { concurrency: true }, () => {
  test("a write leaves a silent gateway with the same ID, and later writes avoid that gateway", async (t) => {
    const { client, writes } = await connect(t, 2, {
      writeMs: (attempt) => (attempt === 1 ? 600_000 : 0),
      answersProbe: (_, isFirstNode) => !isFirstNode,
    });
    for (let write = 0; write < 5; write++) await client.incr("k");
    const [first, ...later] = writes;
    assert.deepEqual(later[0]?.id, { ...first?.id, retry: true });
    assert.deepEqual(
      later.map(({ node }) => node === first?.node),
      [false, false, false, false, false],
    );
  });

  for (const [name, nodes, answers] of [
    ["its gateway answers probes", 2, true],
    ["no gateway answers probes", 2, false],
    ["there is no other gateway", 1, false],
  ] as const) {
    test(`a slow write is not repeated if ${name}`, async (t) => {
      const { client, writes, probes } = await connect(t, nodes, {
        writeMs: () => SLOW_MS + 1000,
        answersProbe: () => answers,
      });
      await client.incr("k");
      assert.deepEqual([writes.length, probes.count > 0], [1, true]);
    });
  }

  test("a call leaves a gateway early only once", async (t) => {
    const { client, writes } = await connect(t, 3, {
      writeMs: (attempt) => (attempt === 1 ? 600_000 : SLOW_MS),
      answersProbe: (probe) => probe % 2 === 0,
    });
    await client.incr("k");
    assert.equal(writes.length, 2);
  });

  test("a graph write outlasts a silence", async (t) => {
    const { client, writes } = await connect(t, 2, { writeMs: () => SLOW_MS, answersProbe: (probe) => probe > 1 });
    await client.graph("/g/").putVertex({ id: "ann" });
    assert.equal(writes.length, 1);
  });
});
