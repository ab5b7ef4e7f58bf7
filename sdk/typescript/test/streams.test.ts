// How ranges and watches resume.

import assert from "node:assert/strict";
import { test } from "node:test";

import { status as Status } from "@grpc/grpc-js";

import { ChangeKind, ChangesResponse } from "../src/generated/nomad/v1/kv.js";
import { HistoryExpiredError, UnavailableError } from "../src/index.js";
import { splitAfter, toBounds } from "../src/keys.js";
import { boundsOf, keysOf, lost, nodeError, page, refused, ScriptedCluster } from "./scripted-cluster.js";

const tooOld = nodeError(Status.OUT_OF_RANGE, {});

function event(ts: bigint, ...keys: string[]): ChangesResponse {
  const changes = keys.map((key) => ({ key: Buffer.from(key), kind: ChangeKind.CHANGE_KIND_DELETED }));
  return ChangesResponse.create({ ts, changes });
}

test("a range resumes after its last key, at the same timestamp, with the remaining limit", async () => {
  const cluster = new ScriptedCluster([[page(9n, "a1", "a2"), lost], [page(9n, "a3")]]);
  assert.deepEqual(await keysOf(cluster.client.range({ prefix: "a" }, { limit: 5 })), ["a1", "a2", "a3"]);
  const requests = cluster.sent.map(({ request }) => [...boundsOf(request.range), request.at, request.limit]);
  assert.deepEqual(requests, [
    ["a", "b", 0n, 5n],
    ["a2\0", "b", 9n, 3n],
  ]);
});

test("a reverse range resumes below its last key", async () => {
  const cluster = new ScriptedCluster([[page(9n, "c"), lost], [page(9n, "b")]]);
  assert.deepEqual(await keysOf(cluster.client.range({}, { reverse: true })), ["c", "b"]);
  assert.deepEqual(boundsOf(cluster.sent[1]?.request.range), ["", "c"]);
});

test("a complete range is not resumed, because a limit of 0 or an empty end would select everything", async () => {
  const limited = new ScriptedCluster([[page(9n, "a"), lost]]);
  assert.deepEqual(await keysOf(limited.client.range({}, { limit: 1 })), ["a"]);
  const reversed = new ScriptedCluster([[page(9n, ""), lost]]);
  assert.deepEqual(await keysOf(reversed.client.range({}, { reverse: true })), [""]);
});

test("a range fails when its snapshot expires", async () => {
  const { client } = new ScriptedCluster([[page(9n, "a"), lost], tooOld]);
  await assert.rejects(keysOf(client.range({})), HistoryExpiredError);
});

test("bounds handle the highest byte and the longest key", () => {
  assert.deepEqual(toBounds({ prefix: Buffer.of(1, 0xff) }).end, Buffer.of(2));
  assert.equal(toBounds({ prefix: Buffer.of(0xff) }).end.length, 0);
  const { rest } = splitAfter(toBounds({}), Buffer.from("a".repeat(4096)), false);
  assert.equal(rest?.start.toString(), `${"a".repeat(4095)}b`);
});

test("a watch resumes from the last event or progress report, also when a node ends the stream", async () => {
  const cluster = new ScriptedCluster([
    [event(5n), lost],
    [event(5n), event(6n, "a"), event(8n)],
    [event(9n, "b")],
    tooOld,
  ]);
  const delivered: bigint[] = [];
  await assert.rejects(async () => {
    for await (const { ts } of cluster.client.watch({})) delivered.push(ts);
  }, HistoryExpiredError);
  assert.deepEqual(delivered, [6n, 9n]);
  assert.deepEqual(
    cluster.sent.map(({ request }) => request.after),
    [0n, 5n, 8n, 9n],
  );
});

test("the timeout of a watch starts when its stream breaks", async () => {
  const cluster = new ScriptedCluster([[event(5n), lost], refused], { timeoutMs: 1000 });
  const watch = cluster.client.watch({}, { progress: true });
  assert.deepEqual((await watch.next()).value, { ts: 5n, changes: [] });
  cluster.time = 60_000;
  await assert.rejects(watch.next(), UnavailableError);
  assert.ok(cluster.time > 60_900 && cluster.time < 61_000);
});

test("a query reports its warnings once", async () => {
  const warning = { kind: "unknown_field", message: "m", hint: "h" };
  const last = { columns: ["n"], rowsJson: [], warnings: [warning] };
  const cluster = new ScriptedCluster([[last, lost], [last]]);
  const warnings: unknown[] = [];
  await cluster.client.query("SELECT", { onWarning: (found) => warnings.push(found) }).next();
  assert.deepEqual(warnings, [warning]);
  await cluster.client.query("SELECT", { strict: true }).next();
  const request = { query: "SELECT", parametersJson: "{}", at: 0n, maxRowsRead: 0n, graph: "" };
  assert.deepEqual(
    cluster.sent.map((sent) => sent.request),
    [false, false, true].map((strict) => ({ ...request, strict })),
  );
});

test("a query returns a fraction as a number unless that changes a digit", async () => {
  const rowsJson = ["[[99999999999999.99,19.90,0.10000000000000001,0.00,1.5e-7]]"];
  const cluster = new ScriptedCluster([[{ columns: ["n"], rowsJson, warnings: [] }]]);
  const n = ["99999999999999.99", 19.9, 0.1, 0, 1.5e-7];
  assert.deepEqual((await cluster.client.query("SELECT").next()).value, { n });
});

test("a query keeps large integers exact, and is retried only before its first row", async () => {
  const header = { columns: ["id", "text", "x"], rowsJson: [], warnings: [] };
  const batch = { ...header, columns: [], rowsJson: ['[-9007199254740993,"\\"9007199254740993",0.12345678901234567]'] };
  const cluster = new ScriptedCluster([
    [header, lost],
    [header, batch, lost],
  ]);
  const rows = cluster.client.query("SELECT", { parameters: { ids: [2n ** 60n, "a"] } });
  const row = { id: -9007199254740993n, text: '"9007199254740993', x: "0.12345678901234567" };
  assert.deepEqual((await rows.next()).value, row);
  await assert.rejects(rows.next(), UnavailableError);
  const parametersJson = '{"ids":[1152921504606846976,"a"]}';
  const request = { query: "SELECT", parametersJson, at: 0n, maxRowsRead: 0n, graph: "", strict: false };
  assert.deepEqual(
    cluster.sent.map((sent) => sent.request),
    [request, request],
  );
});
