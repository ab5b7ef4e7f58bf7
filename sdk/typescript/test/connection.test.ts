// How the outcomes of real gRPC calls are classified, against a server in this process.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";

import { GrpcConnection } from "../src/connection.js";
import { Error as ErrorReport } from "../src/generated/nomad/v1/error.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import { keysOf, page } from "./scripted-cluster.js";

const limits = { timeoutMs: 30_000 };
const request = wire.GetRequest.create();

async function serve(t: TestContext, methods: Partial<wire.KvServer>) {
  const server = new grpc.Server();
  const gateways: wire.KvServer["gateways"] = (_call, respond) => respond(null, wire.GatewaysResponse.create());
  server.addService(wire.KvService, { gateways, ...methods });
  const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const connection = new GrpcConnection(`127.0.0.1:${port}`, { gateways: [], token: "secret" });
  t.after(() => {
    connection.close();
    server.forceShutdown();
  });
  return { server, connection };
}

test("a call carries the token, and its response can exceed gRPC's default limit", async (t) => {
  const { connection } = await serve(t, {
    get(call, respond) {
      const key = Buffer.from(call.metadata.get("authorization").join());
      respond(null, wire.GetResponse.create({ row: { key, value: Buffer.alloc(5 << 20), ts: 2n ** 60n + 1n } }));
    },
  });
  const { row } = await connection.unary("get", request, limits);
  assert.deepEqual([row?.key.toString(), row?.value.length, row?.ts], ["Bearer secret", 5 << 20, 2n ** 60n + 1n]);
});

test("only a status with the error trailer comes from a node", async (t) => {
  const metadata = new grpc.Metadata();
  const report = ErrorReport.create({ error: "cannot read", because: ["no quorum"] });
  metadata.set("nomad-error-bin", Buffer.from(ErrorReport.encode(report).finish()));
  const { connection } = await serve(t, {
    get: (_call, respond) => respond({ code: grpc.status.UNAVAILABLE, metadata }),
    put: (_call, respond) => respond({ code: grpc.status.UNAVAILABLE }),
  });
  await assert.rejects(connection.unary("get", request, limits), {
    name: "NodeFailure",
    message: "cannot read: no quorum",
  });
  await assert.rejects(connection.unary("put", wire.PutRequest.create(), limits), {
    name: "TransportFailure",
    sent: true,
  });
});

test("a request counts as sent only if the connection had been established", async (t) => {
  const early = await serve(t, { gateways: () => early.server.forceShutdown() });
  await assert.rejects(early.connection.unary("get", request, limits), { name: "TransportFailure", sent: false });
  const late = await serve(t, { get: () => late.server.forceShutdown() });
  await assert.rejects(late.connection.unary("get", request, limits), { name: "TransportFailure", sent: true });
});

test("a signal interrupts a call that the server holds", async (t) => {
  const controller = new AbortController();
  const { connection } = await serve(t, { get: () => controller.abort("stop") });
  const call = connection.unary("get", request, { ...limits, signal: controller.signal });
  await assert.rejects(call, { name: "Interruption", reason: "stop" });
});

test("a stream that breaks or falls silent does not look complete", async (t) => {
  const { server, connection } = await serve(t, { range: (call) => call.write(page(9n, "a")) });
  async function* rows(stepMs: number, afterPage: () => void) {
    for await (const response of connection.stream("range", wire.RangeRequest.create(), limits, stepMs)) {
      yield* response.rows;
      afterPage();
    }
  }
  await assert.rejects(keysOf(rows(1, () => undefined)), { name: "TransportFailure", timedOut: true });
  await assert.rejects(keysOf(rows(30_000, () => server.forceShutdown())), {
    name: "TransportFailure",
    timedOut: false,
  });
});
