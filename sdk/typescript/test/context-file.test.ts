// Finding, decoding and following a context file. The servers run in this process.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";

import { type Metadata, ServerCredentials, status as Status } from "@grpc/grpc-js";

import { ContextSource } from "../src/context-source.js";
import { systemClock } from "../src/deadline.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import { AccessError, Client, ContextError, readContext, UnknownOutcomeError } from "../src/index.js";
import { contextPath, type Handlers, mockNode, refusal, setEnv } from "./mock-node.js";

const get: Handlers["get"] = (_call, respond) => respond(null, wire.GetResponse.create());
const unauthenticated = refusal(Status.UNAUTHENTICATED, "unauthenticated");
const tokenOf = ({ metadata }: { metadata: Metadata }) => metadata.get("authorization").join().slice("Bearer ".length);

function toml(address: string, token: string, ca?: string): string {
  return `gateways = ["${address}"]\ntoken = "${token}"\n${ca === undefined ? "" : `gateway-ca = """\n${ca}"""`}`;
}

async function connect(t: TestContext, text: string) {
  const path = await contextPath(t);
  await writeFile(path, text);
  const client = await Client.connect(path, { timeoutMs: 30_000 });
  t.after(() => client.close());
  return { client, path };
}

test("a context file is UTF-8, with or without a byte order mark", async (t) => {
  const path = await contextPath(t);
  const text = 'Gateways = ["localhost:1"]\r\ntoken = "secret"\r\n';
  await writeFile(path, Buffer.from(`\uFEFF${text}`, "utf16le"));
  await assert.rejects(readContext(path), ContextError);
  for (const file of [`\uFEFF${text}`, text]) {
    await writeFile(path, file);
    const { gateways, token } = await readContext(path);
    assert.deepEqual([gateways, token], [["localhost:1"], "secret"]);
  }
});

test("NODENOMAD_CONTEXT has a path or the name of a stored context", async (t) => {
  const { address } = await mockNode(t, {});
  const configHome = dirname(await contextPath(t));
  const path = join(configHome, "nodenomad", "contexts", "prod.toml");
  await mkdir(dirname(path), { recursive: true });
  await writeFile(path, toml(address, "secret"));
  setEnv(t, { XDG_CONFIG_HOME: configHome, NODENOMAD_CONTEXT: "" });
  await assert.rejects(Client.connect(), ContextError);
  for (const name of [path, "prod"]) {
    process.env.NODENOMAD_CONTEXT = name;
    const client = await Client.connect();
    client.close();
    assert.deepEqual(client.gateways, [address]);
  }
});

test("no part of a file replaces the context before the whole file does", async (t) => {
  const path = await contextPath(t);
  const ca = "-----BEGIN CERTIFICATE-----\n";
  const source = new ContextSource({ gateways: ["localhost:1"], token: "old", gatewayCa: ca }, systemClock, path);
  const text = toml("localhost:1", "new", ca);
  await source.reload();
  for (let length = 0; length <= text.length; length++) {
    await writeFile(path, text.slice(0, length));
    await source.reload();
    assert.equal(source.current.token, length < text.length ? "old" : "new", text.slice(0, length));
  }
});

test("calls and an open watch continue with a new token when the old one is revoked", async (t) => {
  let valid = "old";
  let revoke = (): void => undefined;
  const { address } = await mockNode(t, {
    put: (call, respond) =>
      respond(tokenOf(call) === valid ? null : unauthenticated, wire.PutResponse.create({ done: true })),
    changes(call) {
      revoke = () => call.emit("error", refusal(Status.PERMISSION_DENIED, "forbidden"));
      if (tokenOf(call) !== valid) call.emit("error", unauthenticated);
      else call.write(wire.ChangesResponse.create({ ts: call.request.after + 1n }));
    },
  });
  const { client, path } = await connect(t, toml(address, "old"));
  const watch = client.watch({}, { progress: true });
  assert.equal((await watch.next()).value?.ts, 1n);
  valid = "new";
  await assert.rejects(client.put("k", "v"), AccessError);
  await writeFile(path, toml(address, "new"));
  await client.put("k", "v");
  revoke();
  assert.equal((await watch.next()).value?.ts, 2n);
});

test("a write in doubt keeps its token, because its ID is private to that token's user", async (t) => {
  const tokens: string[] = [];
  const controller = new AbortController();
  const { address } = await mockNode(t, {
    get: (call, respond) => respond(tokenOf(call) === "new" ? null : unauthenticated, wire.GetResponse.create()),
    incr(call, respond) {
      if (tokens.push(tokenOf(call)) > 1) controller.abort();
      else void replaceToken().then(() => respond({ code: Status.UNAVAILABLE }));
    },
  });
  const { client, path } = await connect(t, toml(address, "old"));
  async function replaceToken(): Promise<void> {
    await writeFile(path, toml(address, "new"));
    await client.get("k");
  }
  await assert.rejects(client.incr("n", 1, { signal: controller.signal }), UnknownOutcomeError);
  assert.deepEqual(tokens, ["old", "old"]);
});

test("a client moves to the gateways of a new context", async (t) => {
  const first = await mockNode(t, { get });
  const second = await mockNode(t, { get });
  const { client, path } = await connect(t, toml(first.address, "secret"));
  await writeFile(path, toml(second.address, "secret"));
  first.server.forceShutdown();
  await client.get("k");
  assert.deepEqual(client.gateways, [second.address]);
});

/** Creates a self-signed certificate, which is its own CA. */
async function selfSigned(t: TestContext) {
  const path = await contextPath(t);
  const command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node";
  const args = [...command.split(" "), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", path];
  const { stdout: ca } = await promisify(execFile)("openssl", args);
  const pair = { cert_chain: Buffer.from(ca), private_key: await readFile(path) };
  return { ca, credentials: ServerCredentials.createSsl(null, [pair]) };
}

const hasOpenSsl = await promisify(execFile)("openssl", ["version"]).then(Boolean, () => false);

test("a client trusts the CA of a new context", { skip: !hasOpenSsl }, async (t) => {
  const before = await selfSigned(t);
  const after = await selfSigned(t);
  const { address, server } = await mockNode(t, { get }, { credentials: before.credentials });
  const { client, path } = await connect(t, toml(address, "secret", before.ca));
  server.forceShutdown();
  await mockNode(t, { get }, { address, credentials: after.credentials });
  await assert.rejects(client.get("k", { timeoutMs: 300 }), { name: "UnavailableError" });
  await writeFile(path, toml(address, "secret", after.ca));
  assert.equal(await client.get("k"), undefined);
});
