// Shared RPCs and leader hints, against servers in this process.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test, type TestContext } from "node:test";

import * as grpc from "@grpc/grpc-js";

import { GrpcConnection } from "../src/connection.js";
import { type Error as ErrorReport, Outcome } from "../src/generated/nomad/v1/error.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import * as nomad from "../src/index.js";
import { HINTS_MAX, Leaders } from "../src/leaders.js";
import { ALONE_MAX, GROUP_MAX_CALLS, SHARED_CALL_MAX_BYTES } from "../src/multiplex.js";
import { type Handlers, mockNode } from "./mock-node.js";

type Group = grpc.ServerWritableStream<wire.MultiplexRequest, wire.MultiplexResponse>;

/** A node that never answers the key `stalled`, and whose groups the test answers. */
async function sharing(t: TestContext, options: nomad.ClientOptions = {}) {
  const alone: wire.PutRequest[] = [];
  const groups: Group[] = [];
  const events = new EventEmitter();
  const handlers: Handlers = {
    put: ({ request }, respond) => {
      if (request.key.toString() === "stalled") return;
      alone.push(request);
      respond(null, wire.PutResponse.create({ done: true, ts: 1n }));
    },
    multiplex: (group) => events.emit("group", groups.push(group)),
  };
  const { address } = await mockNode(t, handlers);
  const client = await nomad.Client.connect({ gateways: [address], token: "secret" }, options);
  t.after(() => client.close());
  /** Makes the next calls form a group. */
  const stall = (): void => {
    for (let i = 0; i < ALONE_MAX; i++) client.put("stalled", "").catch(() => undefined);
  };
  const nextGroup = async (): Promise<Group> => {
    for (;;) {
      const group = groups.shift();
      if (group) return group;
      await once(events, "group");
    }
  };
  stall();
  return { address, client, alone, groups, stall, nextGroup };
}

const written = (index: number) => ({ index, put: { done: true, ts: 2n } });
const failed = (index: number, status: grpc.status, error: Partial<ErrorReport>) => ({ index, status, error });

function answer(group: Group, ...results: wire.DeepPartial<wire.SingleResult>[]): void {
  group.write(wire.MultiplexResponse.create({ results }));
}

test("each shared call has its own result and hooks, and a stalled one holds back no other", async (t) => {
  const attempts: string[] = [];
  const hooks: nomad.Hooks = { onAttempt: ({ method, code }) => attempts.push(`${method} ${code ?? "ok"}`) };
  const { client, alone, nextGroup } = await sharing(t, { hooks });
  client.put("slow", "").catch(() => undefined);
  const calls = Promise.all([
    client.incr("n", 1),
    assert.rejects(client.delete("k"), nomad.AccessError),
    assert.rejects(client.put("k", ""), nomad.UnknownOutcomeError),
  ]);
  answer(
    await nextGroup(),
    { index: 1, incr: { value: 5n, ts: 2n } },
    failed(2, grpc.status.PERMISSION_DENIED, { code: "forbidden", outcome: Outcome.OUTCOME_NOTHING_CHANGED }),
    failed(3, grpc.status.UNKNOWN, { code: "unknown_outcome", outcome: Outcome.OUTCOME_UNKNOWN }),
  );
  assert.equal((await calls)[0].value, 5n);
  assert.deepEqual(attempts.sort(), ["delete forbidden", "gateways ok", "incr ok", "put unknown_outcome"]);
  await Promise.all([client.put("a", ""), client.put("b", "")]);
  assert.equal(alone.length, 2);
});

test("only the first response of a group lets further calls go alone", async (t) => {
  const { client, alone, stall, nextGroup } = await sharing(t);
  const first = client.put("a", "");
  const second = client.put("b", "");
  const group = await nextGroup();
  answer(group, written(0));
  await first;
  stall();
  answer(group, written(1));
  await second;
  const puts = Promise.all([client.put("c", ""), client.put("d", "")]);
  void nextGroup().then((next) => answer(next, written(0), written(1)));
  await puts;
  assert.deepEqual(alone, []);
});

test("a broken group retries its unanswered writes with their IDs", async (t) => {
  for (const code of [grpc.status.UNAVAILABLE, grpc.status.UNIMPLEMENTED, grpc.status.OK]) {
    const { client, alone, nextGroup } = await sharing(t);
    const puts = Promise.all([client.put("a", ""), client.put("b", "")]);
    const group = await nextGroup();
    answer(group, written(0), written(7));
    if (code === grpc.status.OK) group.end();
    else group.emit("error", { code });
    await puts;
    assert.deepEqual(
      alone.map(({ id }) => id),
      [{ ...group.request.calls[1]?.put?.id, retry: true }],
    );
  }
});

test("shared calls keep their deadlines and signals", async (t) => {
  const { client, alone, nextGroup } = await sharing(t);
  const early = new AbortController();
  const late = new AbortController();
  const ends = Promise.all([
    assert.rejects(client.put("unsent", "", { signal: early.signal }), { name: "AbortError" }),
    assert.rejects(client.put("aborted", "", { signal: late.signal }), nomad.UnknownOutcomeError),
    assert.rejects(client.put("expired", "", { timeoutMs: 50 }), nomad.UnknownOutcomeError),
  ]);
  const patient = client.put("patient", "");
  early.abort();
  const group = await nextGroup();
  assert.deepEqual(
    group.request.calls.map(({ timeoutMs }) => timeoutMs < 50),
    [false, true, false],
  );
  late.abort();
  await ends;
  answer(group, written(2));
  assert.equal((await patient).ts, 2n);
  assert.deepEqual(alone, []);
});

test("a read never joins a group that was sent before it", async (t) => {
  const { client, nextGroup } = await sharing(t);
  const read = () => Promise.all([client.get("k"), client.get("k", { at: 9n })]);
  const rounds = [[read(), await nextGroup()] as const, [read(), await nextGroup()] as const];
  for (const [i, [rows, group]] of rounds.entries()) {
    assert.deepEqual(
      group.request.calls.map(({ get }) => get?.at),
      [0n, 9n],
    );
    const ts = BigInt(i + 1);
    answer(group, { index: 0, get: { row: { ts } } }, { index: 1, get: {} });
    assert.deepEqual(
      (await rows).map((row) => row?.ts),
      [ts, undefined],
    );
  }
});

test("groups are bounded, a large call goes alone, and close ends all calls", async (t) => {
  const { client, nextGroup } = await sharing(t);
  const value = Buffer.alloc(SHARED_CALL_MAX_BYTES - 64);
  const puts = Array.from({ length: GROUP_MAX_CALLS + 2 }, () =>
    assert.rejects(client.put("k", value), nomad.UnknownOutcomeError),
  );
  await client.put("large", Buffer.alloc(SHARED_CALL_MAX_BYTES));
  const requests = [(await nextGroup()).request, (await nextGroup()).request];
  assert.deepEqual(new Set(requests.map(({ calls }) => calls.length)), new Set([GROUP_MAX_CALLS, 2]));
  assert.ok(requests.every((request) => wire.MultiplexRequest.encode(request).finish().length < 1 << 20));
  const queued = assert.rejects(client.put("queued", ""), nomad.ClosedError);
  client.close();
  await Promise.all([...puts, queued]);
});

test("a group has one token, and delivers hints", async (t) => {
  const { address, nextGroup } = await sharing(t);
  const connection = new GrpcConnection(address, { gateways: [] });
  t.after(() => connection.close(new nomad.ClosedError()));
  await connection.unary("gateways", {}, { timeoutMs: 30_000 });
  const hints: wire.LeaderHint[] = [];
  const put = (key: string, token: string) => {
    const limits = { timeoutMs: 30_000, isFirst: true, token, onHint: (hint: wire.LeaderHint) => hints.push(hint) };
    return connection.unary("put", wire.PutRequest.create({ key: Buffer.from(key) }), limits);
  };
  for (let i = 0; i < ALONE_MAX; i++) put("stalled", "ann").catch(() => undefined);
  const puts = Promise.all([put("a", "ann"), put("b", "bob"), put("c", "ann")]);
  const group = await nextGroup();
  assert.deepEqual(group.metadata.get("authorization"), ["Bearer ann"]);
  group.write(wire.MultiplexResponse.create({ results: [written(0), written(1)], leaders: [{ node: "n2" }] }));
  assert.deepEqual(
    (await puts).map(({ ts }) => ts),
    [2n, 1n, 2n],
  );
  assert.equal(hints[0]?.node, "n2");
});

test("calls go alone if a proxy or an option rules out Multiplex", async (t) => {
  for (const multiplexing of [true, false]) {
    const { client, alone, groups, stall, nextGroup } = await sharing(t, { multiplexing });
    const putTwice = () => Promise.all([client.put("a", ""), client.put("b", "")]);
    const puts = putTwice();
    if (multiplexing) (await nextGroup()).emit("error", { code: grpc.status.UNIMPLEMENTED });
    await puts;
    stall();
    await putTwice();
    assert.deepEqual([alone.map(({ id }) => id?.retry), groups], [[multiplexing, multiplexing, false, false], []]);
  }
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
