// A gRPC server in this process, with the handlers that a test gives it.

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";

import type { CollectionsServer } from "../src/generated/nomad/v1/collections.js";
import type { CoordinationServer } from "../src/generated/nomad/v1/coordination.js";
import { Error as ErrorReport, Outcome } from "../src/generated/nomad/v1/error.js";
import { GatewaysResponse, type KvServer } from "../src/generated/nomad/v1/kv.js";
import type { PubSubServer } from "../src/generated/nomad/v1/pubsub.js";
import { type Method, RPCS } from "../src/rpc.js";

export type Handlers = Partial<Pick<KvServer & CollectionsServer & CoordinationServer & PubSubServer, Method>>;

export interface NodeOptions {
  address?: string;
  credentials?: grpc.ServerCredentials;
}

export async function mockNode(t: TestContext, handlers: Handlers, options: NodeOptions = {}) {
  const { address = "127.0.0.1:0", credentials = grpc.ServerCredentials.createInsecure() } = options;
  const server = new grpc.Server();
  const gateways: KvServer["gateways"] = (_call, respond) =>
    respond(null, GatewaysResponse.create({ seen: 1n }));
  server.addService(RPCS, { gateways, ...handlers });
  const port = await promisify(server.bindAsync.bind(server))(address, credentials);
  t.after(() => server.forceShutdown());
  return { server, port, address: address.replace(/\d+$/, String(port)) };
}

/** The status of a call that a node has refused. */
export function refusal(code: grpc.status, name: string): Partial<grpc.StatusObject> {
  const metadata = new grpc.Metadata();
  const report = ErrorReport.create({ code: name, outcome: Outcome.OUTCOME_NOTHING_CHANGED });
  metadata.set("nomad-error-bin", Buffer.from(ErrorReport.encode(report).finish()));
  return { code, metadata };
}

/** The path of a context file in a folder that the test owns. */
export async function contextPath(t: TestContext): Promise<string> {
  const folder = await mkdtemp(join(tmpdir(), "nodenomad-"));
  t.after(() => rm(folder, { recursive: true }));
  return join(folder, "context.toml");
}

export function setEnv(t: TestContext, variables: Record<string, string>): void {
  const before = process.env;
  process.env = { ...before, ...variables };
  t.after(() => (process.env = before));
}
