// The shared stream and leader hints, against servers in this process.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { EventEmitter, getEventListeners, once } from "node:events";
import { test, type TestContext } from "node:test";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";

import { GrpcConnection, type Limits } from "../src/connection.js";
import { type Error as ErrorReport, Outcome } from "../src/generated/nomad/v1/error.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import * as nomad from "../src/index.js";
import { HINTS_MAX, Leaders } from "../src/leaders.js";
import { Liveness } from "../src/liveness.js";
import {
  HEADERS_TIMEOUT_MS,
  OPEN_INTERVAL_MS,
  REFUSAL_PAUSE_MS,
  REQUEST_MAX_CALLS,
  SHARED_CALL_MAX_BYTES,
  UNANSWERED_MAX,
} from "../src/multiplex.js";
import { type Handlers, mockNode, refusal } from "./mock-node.js";

type Stream = grpc.ServerDuplexStream<wire.MultiplexRequest, wire.MultiplexResponse>;

/** A node that answers unary calls with the timestamp 1, and whose streams the test answers. */
async function streamingNode(t: TestContext, onStream = (stream: Stream) => stream.sendMetadata(new grpc.Metadata())) {
  const unary: wire.PutRequest[] = [];
  const streams: Stream[] = [];
  const requests: wire.SingleCall[][] = [];
  const events = new EventEmitter();
  const { address, server } = await mockNode(t, {
    get: (_call, respond) => respond(null, wire.GetResponse.create()),
    put: ({ request }, respond) => {
      unary.push(request);
      respond(null, wire.PutResponse.create({ done: true, ts: 1n }));
    },
    multiplex: (stream) => {
      streams.push(stream);
      stream.on("data", ({ calls }: wire.MultiplexRequest) => events.emit("request", requests.push(calls)));
      onStream(stream);
    },
  });
  const nextRequest = async (): Promise<wire.SingleCall[]> => {
    for (;;) {
      const calls = requests.shift();
      if (calls) return calls;
      await once(events, "request");
    }
  };
  let now = Math.ceil(performance.now());
  t.mock.method(performance, "now", () => now);
  /** Moves the clock that limits how often a stream is opened. */
  const advance = (ms: number): number => (now += ms);
  return { address, server, unary, streams, nextRequest, advance };
}

async function connect(t: TestContext, address: string, options: nomad.ClientOptions = {}) {
  const client = await nomad.Client.connect({ gateways: [address], token: "secret" }, options);
  t.after(() => client.close());
  /** Makes a call that could use a stream. The later round trips let both sides see what it has caused. */
  const offer = async (): Promise<void> => {
    await client.get("k");
    for (let i = 0; i < 2; i++) await client.put("large", Buffer.alloc(SHARED_CALL_MAX_BYTES));
  };
  return { client, offer };
}

/** A client with an open stream. */
async function sharing(t: TestContext, options: nomad.ClientOptions = {}) {
  const node = await streamingNode(t);
  const { client, offer } = await connect(t, node.address, options);
  await offer();
  node.unary.length = 0;
  const [stream] = node.streams;
  assert.ok(stream);
  return { ...node, client, offer, stream };
}

const written = (index: number) => ({ index, put: { done: true, ts: 2n } });
const failed = (index: number, status: grpc.status, error: Partial<ErrorReport>) => ({ index, status, error });

function answer(stream: Stream | undefined, ...results: wire.DeepPartial<wire.SingleResult>[]): void {
  stream?.write(wire.MultiplexResponse.create({ results }));
}

test("the calls of one turn share a request, and each has its own result and hooks", async (t) => {
  const attempts: string[] = [];
  const hooks: nomad.Hooks = { onAttempt: ({ method, code }) => attempts.push(`${method} ${code ?? "ok"}`) };
  const { client, stream, nextRequest } = await sharing(t, { hooks });
  assert.deepEqual(
    ["authorization", "nomad-timeout-ms", "nomad-leader-hints", "grpc-timeout"].map((name) =>
      stream.metadata.get(name),
    ),
    [["Bearer secret"], ["60000"], ["1"], []],
  );
  attempts.length = 0;
  client.put("stalled", "").catch(() => undefined);
  const calls = Promise.all([
    client.incr("n", 1),
    client.get("k"),
    client.snapshot(),
    client.txn({}),
    assert.rejects(client.delete("k"), nomad.AccessError),
    assert.rejects(client.put("k", ""), nomad.UnknownOutcomeError),
  ]);
  const kinds = (await nextRequest()).map((call) => Object.entries(call).find(([, request]) => request)?.[0]);
  assert.deepEqual(kinds, ["put", "incr", "get", "snapshot", "txn", "delete", "put"]);
  // This response spans many HTTP/2 frames.
  const value = Buffer.alloc(200_000, "value");
  answer(stream, { index: 3, snapshot: { at: 3n } }, { index: 2, get: { row: { value } } });
  answer(stream, { index: 1, incr: { value: 5n } }, { index: 4, txn: { ts: 4n } });
  answer(
    stream,
    failed(5, grpc.status.PERMISSION_DENIED, { code: "forbidden", outcome: Outcome.OUTCOME_NOTHING_CHANGED }),
    failed(6, grpc.status.UNKNOWN, { code: "unknown_outcome", outcome: Outcome.OUTCOME_UNKNOWN }),
  );
  const [sum, row, at, txn] = await calls;
  assert.deepEqual([sum.value, row?.value, at, txn.ts], [5n, value, 3n, 4n]);
  assert.equal(attempts.sort().join(), "delete forbidden,get ok,incr ok,put unknown_outcome,snapshot ok,txn ok");
});

test("requests of any size arrive intact, and their positions continue across requests", async (t) => {
  const { client, stream, nextRequest } = await sharing(t);
  const sizes = [...Array(140).keys(), SHARED_CALL_MAX_BYTES - 40];
  for (const [index, size] of sizes.entries()) {
    const value = Buffer.alloc(size, index);
    const put = client.put("k", value, { timeoutMs: Infinity, attemptTimeoutMs: index % 2 ? 5000 : 60_000 });
    const [call] = await nextRequest();
    assert.deepEqual([call?.put?.value, (call?.timeoutMs ?? 0) > 5000], [value, index % 2 === 0]);
    answer(stream, written(index));
    assert.equal((await put).ts, 2n);
  }
});

for (const [end, inDoubt, finish] of [
  ["`last`", false, (stream) => stream.write(wire.MultiplexResponse.create({ last: true }))],
  [
    "`last` and an error",
    false,
    (stream) => {
      stream.write(wire.MultiplexResponse.create({ last: true }));
      stream.emit("error", refusal(grpc.status.UNAUTHENTICATED, "unauthenticated"));
    },
  ],
  ["an error", true, (stream) => stream.emit("error", refusal(grpc.status.UNAVAILABLE, "unavailable"))],
  ["an end without `last`", true, (stream) => stream.end()],
] satisfies [string, boolean, (stream: Stream) => unknown][]) {
  test(`after ${end}, an unanswered write goes unary ${inDoubt ? "as a retry" : "in the same attempt"}`, async (t) => {
    let attempts = 0;
    const hooks: nomad.Hooks = { onCall: (event) => (attempts = event.attempts) };
    const { client, stream, streams, unary, nextRequest, advance, offer } = await sharing(t, { hooks });
    const puts = Promise.all([client.put("a", ""), client.put("b", "")]);
    const [, unanswered] = await nextRequest();
    answer(stream, written(0), written(7));
    finish(stream);
    await puts;
    assert.deepEqual(
      [unary.map(({ id }) => id), attempts],
      [[{ ...unanswered?.put?.id, retry: inDoubt }], inDoubt ? 2 : 1],
    );
    advance(OPEN_INTERVAL_MS);
    await offer();
    assert.equal(streams.length, 2);
  });
}

test("a lost connection leaves a sent write in doubt", async (t) => {
  const { client, server, nextRequest, advance } = await sharing(t);
  const put = client.put("k", "");
  await nextRequest();
  advance(60_000);
  server.forceShutdown();
  await assert.rejects(put, nomad.UnknownOutcomeError);
});

test("shared calls keep their deadlines and signals", async (t) => {
  const { client, stream, unary, nextRequest } = await sharing(t);
  const [early, late, unused] = [new AbortController(), new AbortController(), new AbortController()];
  const ends = Promise.all([
    assert.rejects(client.put("unsent", "", { signal: early.signal }), { name: "AbortError" }),
    assert.rejects(client.put("aborted", "", { signal: late.signal }), nomad.UnknownOutcomeError),
    assert.rejects(client.put("expired", "", { timeoutMs: 50 }), nomad.UnknownOutcomeError),
  ]);
  const patient = client.put("patient", "", { signal: unused.signal });
  early.abort();
  assert.deepEqual(
    (await nextRequest()).map(({ timeoutMs }) => timeoutMs < 50),
    [false, true, false],
  );
  late.abort();
  await ends;
  answer(stream, written(0), written(1), written(2));
  assert.deepEqual([(await patient).ts, unary, getEventListeners(unused.signal, "abort")], [2n, [], []]);
});

test("requests and unanswered calls are bounded, even if their callers have left", async (t) => {
  const { client, stream, nextRequest, advance } = await sharing(t);
  const controllers = Array.from({ length: UNANSWERED_MAX }, () => new AbortController());
  const value = Buffer.alloc(SHARED_CALL_MAX_BYTES - 40);
  const puts = controllers.map(({ signal }) =>
    assert.rejects(client.put("k", value, { signal }), nomad.UnknownOutcomeError),
  );
  for (let sent = 0; sent < UNANSWERED_MAX; sent += REQUEST_MAX_CALLS) {
    const calls = await nextRequest();
    assert.equal(calls.length, REQUEST_MAX_CALLS);
    assert.ok(wire.MultiplexRequest.encode({ calls }).finish().length < 1 << 20);
  }
  for (const controller of controllers.slice(1)) controller.abort();
  advance(OPEN_INTERVAL_MS);
  assert.equal((await client.put("k", "")).ts, 1n);
  answer(stream, written(1), failed(0, grpc.status.UNKNOWN, { outcome: Outcome.OUTCOME_UNKNOWN }));
  await Promise.all(puts);
  const next = Promise.all([client.put("a", ""), client.put("b", ""), client.put("c", "")]);
  await nextRequest();
  answer(stream, written(UNANSWERED_MAX), written(UNANSWERED_MAX + 1));
  assert.equal((await next).map(({ ts }) => ts).join(), "2,2,1");
});

test("closing the client ends its stream and its calls", async (t) => {
  const { client, stream, nextRequest } = await sharing(t);
  const sent = assert.rejects(client.put("sent", ""), nomad.UnknownOutcomeError);
  await nextRequest();
  const unsent = assert.rejects(client.put("unsent", ""), nomad.ClosedError);
  client.close();
  await Promise.all([sent, unsent, once(stream, "cancelled")]);
});

/** A connection whose token is `ann`, with an open stream. */
async function sharingConnection(t: TestContext) {
  const node = await streamingNode(t);
  const connection = new GrpcConnection(node.address, { gateways: [], token: "ann" });
  t.after(() => connection.close(new nomad.ClosedError()));
  const limits = { timeoutMs: 30_000, isFirst: true };
  const offer = async (): Promise<void> => {
    for (const isFirst of [true, false, false])
      await connection.unary("get", wire.GetRequest.create(), { ...limits, isFirst });
  };
  const put = async (own: Partial<Limits> = {}): Promise<bigint> =>
    (await connection.unary("put", wire.PutRequest.create(), { ...limits, ...own })).ts;
  await offer();
  const [stream] = node.streams;
  assert.ok(stream);
  return { ...node, connection, stream, offer, put };
}

test("a new token gets a new stream, and a replaced stream finishes its calls", async (t) => {
  const { connection, stream, streams, offer, put, nextRequest, advance } = await sharingConnection(t);
  assert.equal(await put({ token: "bob" }), 1n);
  const hints: string[] = [];
  const first = put({ onHint: ({ node }) => hints.push(node) });
  await nextRequest();
  connection.setContext({ gateways: [], token: "bob" });
  await once(stream, "end");
  advance(OPEN_INTERVAL_MS);
  await offer();
  const second = put();
  await nextRequest();
  const [, next] = streams;
  assert.ok(next);
  // The gateway has left the cluster.
  connection.close();
  await once(next, "end");
  stream.write(wire.MultiplexResponse.create({ results: [written(0)], leaders: [{ node: "n2" }] }));
  answer(next, written(0));
  assert.deepEqual(
    [await first, await second, hints, next.metadata.get("authorization")],
    [2n, 2n, ["n2"], ["Bearer bob"]],
  );
});

test("a liveness probe can end a shared call", async (t) => {
  const { put, nextRequest } = await sharingConnection(t);
  const answers = (): Promise<boolean> => Promise.resolve(true);
  const liveness = new Liveness(answers, answers);
  const untrack = t.mock.fn();
  const track = t.mock.method(liveness, "track", () => untrack);
  const call = put({ liveness });
  await nextRequest();
  track.mock.calls[0]?.arguments[0]?.();
  await assert.rejects(call, { name: "TransportFailure", sent: true, timedOut: true });
  assert.equal(untrack.mock.callCount(), 1);
});

for (const [cause, pauseMs, onStream] of [
  ["missing headers", REFUSAL_PAUSE_MS, () => undefined],
  ["a refusal", REFUSAL_PAUSE_MS, (stream) => stream.emit("error", { code: grpc.status.UNIMPLEMENTED })],
  ["a transport failure", OPEN_INTERVAL_MS, (stream) => stream.emit("error", { code: grpc.status.UNAVAILABLE })],
] satisfies [string, number, (stream: Stream) => unknown][]) {
  test(`after ${cause}, calls go unary for ${pauseMs} ms`, async (t) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    const { address, streams, advance } = await streamingNode(t, onStream);
    const { offer } = await connect(t, address);
    for (let i = 0; i < 2; i++) await offer();
    t.mock.timers.tick(HEADERS_TIMEOUT_MS);
    advance(pauseMs - 1);
    await offer();
    assert.deepEqual(
      streams.map(({ cancelled }) => cancelled),
      [true],
    );
    advance(1);
    await offer();
    assert.equal(streams.length, 2);
  });
}

test("options turn off the stream and its hints", async (t) => {
  const { address, streams } = await streamingNode(t);
  for (const options of [{ multiplexing: false }, { discovery: false }])
    await (await connect(t, address, options)).offer();
  assert.deepEqual(
    streams.map(({ metadata }) => metadata.get("nomad-leader-hints")),
    [[]],
  );
});

test("a pending call keeps the process alive, and an idle stream does not", async (t) => {
  const { address, streams, nextRequest } = await streamingNode(t);
  const script = `
    import { Client } from ${JSON.stringify(import.meta.resolve("../src/index.js"))};
    const client = await Client.connect({ gateways: ["${address}"], token: "secret" });
    while ((await client.put("k", "")).ts !== 2n);
    process.stdout.write("shared");`;
  const exited = promisify(execFile)(process.execPath, ["--input-type=module", "--eval", script], { timeout: 30_000 });
  await Promise.race([nextRequest(), exited]);
  answer(streams[0], written(0));
  assert.equal((await exited).stdout, "shared");
});

const hint = (start: string, end: string, node: string) => ({ start: Buffer.from(start), end: Buffer.from(end), node });

test("hints route calls while the leader works, and only with discovery", async (t) => {
  const gateways: Partial<wire.Gateway>[] = [];
  let asked = false;
  const handlers: Handlers = {
    gateways: (_call, respond) => respond(null, wire.GatewaysResponse.create({ seen: 1n, gateways })),
    get: ({ metadata }, respond) => {
      asked = metadata.get("nomad-leader-hints").length > 0;
      const trailers = new grpc.Metadata();
      trailers.set("nomad-leader-bin", Buffer.from(wire.LeaderHint.encode(hint("a", "m", "n2")).finish()));
      respond(null, wire.GetResponse.create(), trailers);
    },
  };
  const first = await mockNode(t, handlers);
  const leader = await mockNode(t, handlers);
  gateways.push({ node: "n1", address: first.address }, { node: "n2", address: leader.address });
  for (const discovery of [false, true]) {
    let atLeader = 0;
    const hooks: nomad.Hooks = { onAttempt: ({ gateway }) => (atLeader += Number(gateway === leader.address)) };
    const client = await nomad.Client.connect({ gateways: [first.address], token: "secret" }, { discovery, hooks });
    t.after(() => client.close());
    const readsAtLeader = async (key: string, stale = false): Promise<number> => {
      atLeader = 0;
      for (let i = 0; i < 10; i++) await client.get(key, { stale });
      return atLeader;
    };
    await client.get("k");
    assert.deepEqual([await readsAtLeader("k"), asked], [discovery ? 10 : 0, discovery]);
    if (!discovery) continue;
    assert.deepEqual([await readsAtLeader("m"), await readsAtLeader("k", true)], [5, 5]);
    leader.server.forceShutdown();
    assert.ok((await readsAtLeader("k")) <= 3);
  }
});

test("hints replace what they overlap, and are bounded", () => {
  const leaders = new Leaders();
  leaders.setNodes(["1", "2", "3"].map((node) => ({ node, address: node })));
  const routes = (keys = ["a", "b", "c", "d", "e", "f"]) =>
    keys.map((key) => leaders.address(Buffer.from(key)) ?? "-").join("");
  [hint("e", "", "3"), hint("", "b", "1"), hint("c", "e", "2"), hint("d", "a", "1")].forEach(leaders.learn);
  assert.equal(routes(), "1-2233");
  leaders.learn(hint("b", "d", "3"));
  assert.equal(routes(), "133-33");
  leaders.forget(Buffer.from("f"));
  leaders.learn(hint("", "b", "unknown"));
  assert.equal(routes(), "-33---");
  const keys = Array.from({ length: HINTS_MAX + 10 }, (_, i) => `z${i}`);
  for (const key of keys) leaders.learn(hint(key, `${key}\0`, "1"));
  const kept = routes(keys).replaceAll("-", "").length;
  assert.ok(kept >= HINTS_MAX - 2 && kept <= HINTS_MAX, `${kept} hints remain`);
});
