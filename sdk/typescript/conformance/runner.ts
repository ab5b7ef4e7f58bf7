// Translates the requests of the conformance harness into calls of the SDK. See ../../conformance/README.md.

import { createInterface } from "node:readline";

import * as nomad from "../src/index.js";

/** The fields of all requests, steps, operations, conditions and ranges. Each uses only some. */
interface Message {
  id: number;
  op: string;
  client: string;
  context: string;
  key: string;
  by: string;
  watch: string;
  count: number;
  range: Message;
  body: Message[];
  operations: Message[];
  if?: Message | Message[];
  then?: Message[];
  else?: Message[];
  value?: string;
  exists?: boolean;
  ts?: string;
  at?: string;
  after?: string;
  prefix?: string;
  start?: string;
  end?: string;
  stale?: boolean;
  reverse?: boolean;
  keys_only?: boolean;
  discovery?: boolean;
  limit?: number;
  ttl_ms?: number;
  group_size?: number;
  timeout_ms?: number;
  attempt_timeout_ms?: number;
  breaker_threshold?: number;
  breaker_cooldown_ms?: number;
}

interface Session {
  client: nomad.Client;
  attempts: nomad.AttemptEvent[];
  breakers: nomad.BreakerEvent[];
}

const sessions = new Map<string, Session>();
const watches = new Map<string, { events: AsyncGenerator<nomad.WatchEvent, void>; stop: AbortController }>();

const bytes = (text = ""): Buffer => Buffer.from(text, "latin1");
const integer = (text?: string): bigint | undefined => (text === undefined ? undefined : BigInt(text));

function lookUp<T>(map: Map<string, T>, name: string): T {
  const value = map.get(name);
  if (value === undefined) throw new Error(`${name} does not exist`);
  return value;
}

function toRange({ prefix, start, end }: Message): nomad.KeyRange {
  return prefix === undefined ? { start: bytes(start), end: bytes(end) } : { prefix: bytes(prefix) };
}

function toCondition({ exists, value, ts }: Message): nomad.Condition {
  if (exists !== undefined) return { exists };
  return ts === undefined ? { value: bytes(value) } : { ts: BigInt(ts) };
}

function toOperation({ op, key, value, ttl_ms, by }: Message): nomad.Operation {
  if (op === "put") return { op, key: bytes(key), value: bytes(value), ttlMs: ttl_ms };
  if (op === "incr") return { op, key: bytes(key), by: BigInt(by) };
  if (op === "get" || op === "delete") return { op, key: bytes(key) };
  throw new Error(`unknown operation ${op}`);
}

function fromRow(row: nomad.Row | undefined): object | null {
  return row ? { key: row.key, value: row.value, ts: row.ts, expires_at_ms: row.expiresAtMs ?? 0n } : null;
}

function fromWrite(result: nomad.Applied | nomad.ConditionFailed): object {
  return result.done ? result : { done: false, current: fromRow(result.current) };
}

function fromError(error: unknown): object {
  if (!(error instanceof nomad.NomadError)) return { message: String(error), outcome: "nothing_changed" };
  return { message: error.message, outcome: error.outcome, code: error.code, request_id: error.requestId };
}

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

async function connect(request: Message): Promise<object> {
  const attempts: nomad.AttemptEvent[] = [];
  const breakers: nomad.BreakerEvent[] = [];
  const client = await nomad.Client.connect(request.context, {
    discovery: request.discovery,
    timeoutMs: request.timeout_ms,
    attemptTimeoutMs: request.attempt_timeout_ms,
    breakerThreshold: request.breaker_threshold,
    breakerCooldownMs: request.breaker_cooldown_ms,
    hooks: { onAttempt: (event) => attempts.push(event), onBreaker: (event) => breakers.push(event) },
  });
  sessions.get(request.client)?.client.close();
  sessions.set(request.client, { client, attempts, breakers });
  return {};
}

async function step(client: nomad.Client, tx: nomad.Transaction, action: Message, run: number): Promise<object> {
  const key = bytes(action.key);
  switch (action.op) {
    case "get":
      return { value: (await tx.get(key)) ?? null };
    case "range":
      return { rows: await collect(tx.range(toRange(action.range))) };
    case "put":
      tx.put(key, bytes(action.value));
      return {};
    case "delete":
      tx.delete(key);
      return {};
    case "add":
      tx.put(key, String(BigInt((await tx.get(key))?.toString() ?? 0) + BigInt(action.by)));
      return {};
    case "interfere":
      if (run === 1) await client.put(key, bytes(action.value));
      return {};
    case "fail":
      throw new Error("closure failed");
    default:
      throw new Error(`unknown step ${action.op}`);
  }
}

async function transaction(client: nomad.Client, body: Message[]): Promise<object> {
  let runs = 0;
  try {
    const results = await client.transaction(async (tx) => {
      runs += 1;
      const done = [];
      for (const action of body) done.push(await step(client, tx, action, runs));
      return done;
    });
    return { runs, results };
  } catch (error) {
    return { runs, error: fromError(error) };
  }
}

async function next({ watch, count }: Message): Promise<object> {
  const changes = [];
  while (changes.length < count) {
    const { done, value: event } = await lookUp(watches, watch).events.next();
    if (done) throw new Error("the watch has ended");
    changes.push(...event.changes.map((change) => ({ ...change, ts: event.ts })));
  }
  return { changes };
}

async function execute(request: Message): Promise<object> {
  switch (request.op) {
    case "connect":
      return connect(request);
    case "close":
      sessions.get(request.client)?.client.close();
      sessions.delete(request.client);
      return {};
    case "next":
      return next(request);
    case "unwatch": {
      const { events, stop } = lookUp(watches, request.watch);
      watches.delete(request.watch);
      stop.abort();
      await events.return();
      return {};
    }
  }
  const { client, attempts, breakers } = lookUp(sessions, request.client);
  const key = bytes(request.key);
  const tests = [request.if ?? []].flat();
  const condition = tests[0] && toCondition(tests[0]);
  switch (request.op) {
    case "get":
      return { row: fromRow(await client.get(key, { at: integer(request.at), stale: request.stale })) };
    case "put":
      return fromWrite(await client.put(key, bytes(request.value), { ttlMs: request.ttl_ms, if: condition }));
    case "delete":
      return fromWrite(await client.delete(key, { if: condition }));
    case "incr":
      return client.incr(key, integer(request.by));
    case "snapshot":
      return { at: await client.snapshot() };
    case "txn": {
      const { done, ts, results } = await client.txn({
        if: tests.map((test) => ({ key: bytes(test.key), ...toCondition(test) })),
        then: request.then?.map(toOperation),
        else: request.else?.map(toOperation),
      });
      return {
        done,
        ts,
        results: results?.map((result) => (result.op === "get" ? { row: fromRow(result.row) } : result)),
      };
    }
    case "transaction":
      return transaction(client, request.body);
    case "batch": {
      const batch = client.batch({ groupSize: request.group_size });
      for (const { op, key, value, ttl_ms } of request.operations) {
        await (op === "put" ? batch.put(bytes(key), bytes(value), { ttlMs: ttl_ms }) : batch.delete(bytes(key)));
      }
      await batch.flush();
      return {};
    }
    case "range": {
      const { limit, reverse, keys_only: keysOnly } = request;
      const rows = client.range(toRange(request.range), { limit, reverse, keysOnly, at: integer(request.at) });
      return { rows: (await collect(rows)).map(fromRow) };
    }
    case "watch": {
      const stop = new AbortController();
      const events = client.watch(toRange(request.range), { after: integer(request.after), signal: stop.signal });
      watches.set(request.watch, { events, stop });
      return {};
    }
    case "events":
      return { attempts: attempts.splice(0), breakers: breakers.splice(0) };
    default:
      throw new Error(`unknown request ${request.op}`);
  }
}

/** Reads the original property, because `JSON.stringify` has already applied `Buffer.toJSON` to `value`. */
function encode(this: Record<string, unknown>, name: string, value: unknown): unknown {
  const original = this[name];
  if (Buffer.isBuffer(original)) return original.toString("latin1");
  return typeof value === "bigint" ? value.toString() : value;
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line) as Message;
  void execute(request)
    .catch((error: unknown) => ({ error: fromError(error) }))
    .then((response) => process.stdout.write(`${JSON.stringify({ id: request.id, ...response }, encode)}\n`));
}
for (const { client } of sessions.values()) client.close();
