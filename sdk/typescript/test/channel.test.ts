// Compression, name resolution and proxies, against servers in this process.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { promises as dns } from "node:dns";
import { once } from "node:events";
import { type AddressInfo, connect as connectTcp, createServer } from "node:net";
import { test, type TestContext } from "node:test";

import * as wire from "../src/generated/nomad/v1/kv.js";
import { Client, type ClientOptions } from "../src/index.js";
import { type Handlers, mockNode, setEnv } from "./mock-node.js";

const get: Handlers["get"] = (_call, respond) => respond(null, wire.GetResponse.create());

async function connect(t: TestContext, address: string, options: ClientOptions = {}): Promise<Client> {
  const client = await Client.connect({ gateways: [address], token: "secret" }, { timeoutMs: 20_000, ...options });
  t.after(() => client.close());
  return client;
}

/** Forwards connections to a port, and counts the bytes that clients send. */
async function countingRelay(t: TestContext, port: number) {
  const sent = { bytes: 0 };
  const relay = createServer((socket) => {
    const upstream = connectTcp(port, "127.0.0.1").on("error", () => socket.destroy());
    socket.on("data", (chunk) => (sent.bytes += chunk.length)).on("error", () => upstream.destroy());
    socket.pipe(upstream).pipe(socket);
  });
  await once(relay.listen(0, "127.0.0.1"), "listening");
  t.after(() => relay.close());
  return { sent, address: `127.0.0.1:${(relay.address() as AddressInfo).port}` };
}

test("only a large, compressible request is compressed", async (t) => {
  const large = Buffer.alloc(200_000, "text");
  const cases = [
    { value: large, gzip: true, compressed: true },
    { value: large, compressed: false },
    { value: large.subarray(0, 20_000), gzip: true, compressed: false },
    { value: randomBytes(200_000), gzip: true, compressed: false },
  ];
  for (const [index, { value, gzip, compressed }] of cases.entries()) {
    const put: Handlers["put"] = ({ request }, respond) =>
      respond(null, wire.PutResponse.create({ done: request.value.equals(value) }));
    const { sent, address } = await countingRelay(t, (await mockNode(t, { put })).port);
    const client = await connect(t, address, { gzip });
    assert.equal((await client.put("k", value)).done, true);
    assert.equal(sent.bytes < value.length, compressed, `case ${index} has sent ${sent.bytes} bytes`);
  }
});

test(
  "a host name is resolved again well before gRPC's default of 30 s",
  { skip: process.platform !== "linux" },
  async (t) => {
    let ip = "127.0.0.1";
    t.mock.method(dns, "lookup", () => Promise.resolve([{ address: ip, family: 4 }]));
    const node = await mockNode(t, { get });
    const client = await connect(t, `localhost:${node.port}`);
    await client.get("k");
    node.server.forceShutdown();
    ip = "127.0.0.2";
    await mockNode(t, { get }, { address: `${ip}:${node.port}` });
    assert.equal(await client.get("k"), undefined);
  },
);

test("a loopback address is never reached through a proxy", async (t) => {
  const node = await mockNode(t, { get });
  const proxy = await countingRelay(t, node.port);
  const url = `http://${proxy.address}`;
  setEnv(t, { grpc_proxy: url, https_proxy: url, http_proxy: url, no_grpc_proxy: "", no_proxy: "" });
  await (await connect(t, node.address)).get("k");
  assert.equal(proxy.sent.bytes, 0);
});
