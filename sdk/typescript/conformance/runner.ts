// Translates the requests of the conformance harness into calls of the SDK. See ../../conformance/README.md.

import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

import * as nomad from "../src/index.js";

/** The fields of all requests, steps, operations, conditions and ranges. Each uses only some. */
interface Message {
  id: number;
  op: string;
  client: string;
  context?: string;
  key?: string;
  keys: string[];
  by?: string;
  min?: string;
  max?: string;
  keep_ttl?: boolean;
  lease: string;
  feed: string;
  keep_ms?: number;
  commits: number;
  previous?: boolean;
  query: string;
  operation: string;
  type: "set" | "map" | "list";
  elements: Message[];
  name?: string;
  fence?: string;
  channel?: string;
  message?: string;
  channels?: string[];
  patterns?: string[];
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
  skip_renewal?: boolean;
  persist?: boolean;
  reverse?: boolean;
  keys_only?: boolean;
  discovery?: boolean;
  gzip?: boolean;
  limit?: number;
  ttl_ms?: number;
  wait_ms?: number;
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

/** A watch, an observation or a subscription. */
interface Stream {
  /** Reads one event, as a list of changes. */
  read(): Promise<object[]>;
  /** A read that has outlasted its request. */
  pending?: Promise<object[]> | undefined;
  close(): Promise<unknown>;
}

const sessions = new Map<string, Session>();
const streams = new Map<string, Stream>();
const locks = new Map<string, nomad.Lock>();
const leases = new Map<string, nomad.Lease>();

const ERROR_TYPES = {
  schema_violation: nomad.SchemaViolationError,
  bound_exceeded: nomad.BoundExceededError,
  duplicate: nomad.DuplicateValueError,
  incomplete_batch: nomad.IncompleteBatchError,
  lock_lost: nomad.LeaseLostError,
  feed_broken: nomad.FeedBrokenError,
  feed_moved: nomad.FeedMovedError,
};

const bytes = (text = ""): Buffer => Buffer.from(text, "latin1");
const integer = (text?: string): bigint | undefined => (text === undefined ? undefined : BigInt(text));

function lookUp<T>(map: Map<string, T>, name: string): T {
  const value = map.get(name);
  if (value === undefined) throw new Error(`${name} does not exist`);
  return value;
}

function toRange({ prefix, start, end }: Message): nomad.KeyRange {
  return { prefix: bytes(prefix), start: bytes(start), end: bytes(end) };
}

const toSumBounds = ({ min, max }: Message): nomad.SumBounds => ({ min: integer(min), max: integer(max) });

function toCondition({ exists, value, ts }: Message): nomad.Condition {
  if (exists !== undefined) return { exists };
  return ts === undefined ? { value: bytes(value) } : { ts: BigInt(ts) };
}

function toOperation(message: Message): nomad.Operation {
  const { op, key, value, ttl_ms, keep_ttl, by } = message;
  if (op === "put") return { op, key: bytes(key), value: bytes(value), ttlMs: ttl_ms, keepTtl: keep_ttl };
  if (op === "incr") return { op, key: bytes(key), by: integer(by) ?? 1n, ttlMs: ttl_ms, ...toSumBounds(message) };
  if (op === "get" || op === "delete") return { op, key: bytes(key) };
  throw new Error(`unknown operation ${op}`);
}

function fromRow(row: nomad.Row | undefined): object | null {
  return row ? { ...row, expires_at_ms: row.expiresAtMs ?? 0n } : null;
}

function fromWrite(result: nomad.OrAccepted<nomad.Applied> | nomad.ConditionFailed): object {
  return result.done ? fromAccepted(result) : { done: false, current: fromRow(result.current) };
}

function fromAccepted(result: { acceptedCopies?: number | undefined }): object {
  return { ...result, accepted: result.acceptedCopies ?? 0 };
}

function fromError(error: unknown): object {
  if (!(error instanceof nomad.NomadError)) return { message: String(error), outcome: "nothing_changed" };
  const { message, outcome, code, reason, schema, field } = error;
  const type = Object.entries(ERROR_TYPES).find(([, errorClass]) => error instanceof errorClass)?.[0];
  return { message, outcome, code, reason, schema, field, type, request_id: error.requestId };
}

function fromColumn(value: nomad.Json): string | null {
  return value === null ? null : typeof value === "object" ? JSON.stringify(value, encode) : String(value);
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
    gzip: request.gzip,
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
      tx.put(key, bytes(action.value), { ttlMs: action.ttl_ms, keepTtl: action.keep_ttl });
      return {};
    case "get_many":
      return { values: (await tx.getMany(action.keys.map((name) => bytes(name)))).map((value) => value ?? null) };
    case "add_blindly":
      tx.add(key, BigInt(action.by ?? 1), toSumBounds(action));
      return {};
    case "delete":
      tx.delete(key);
      return {};
    case "add":
      tx.put(key, String(BigInt((await tx.get(key))?.toString() ?? 0) + BigInt(action.by ?? 1)));
      return {};
    case "interfere":
      if (run === 1) await client.put(key, bytes(action.value));
      return {};
    case "fence":
      await tx.requireLock(lookUp(locks, action.lease));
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
    const [results, { committedAt: ts }] = await client.transaction(async (tx) => {
      runs += 1;
      const done = [];
      for (const action of body) done.push(await step(client, tx, action, runs));
      return [done, tx] as const;
    });
    return { runs, results, ts };
  } catch (error) {
    return { runs, error: fromError(error) };
  }
}

async function consume(client: nomad.Client, request: Message): Promise<object> {
  const { feed, previous, commits } = request;
  const body = request.body as Message[] | undefined;
  const changes = [];
  for await (const batch of client.follow(feed, { once: true, previous })) {
    for (let n = 0; n < commits; n++) {
      let runs = 0;
      const closure = async (tx: nomad.Transaction) => {
        runs += 1;
        tx.advance(batch);
        for (const action of body ?? []) await step(client, tx, action, runs);
      };
      await (body ? client.transaction(closure) : client.advance(batch));
    }
    changes.push(...batch.events.flatMap(fromEvent));
  }
  return { changes };
}

function fromEvent({ ts, changes }: nomad.WatchEvent): object[] {
  return changes.map((change) => ({ ...change, ts }));
}

async function openStream<T>(
  name: string,
  open: (signal: AbortSignal) => AsyncGenerator<T, void> | Promise<AsyncGenerator<T, void>>,
  toChanges: (event: T) => object[],
): Promise<object> {
  const stop = new AbortController();
  const events = await open(stop.signal);
  streams.set(name, {
    async read() {
      const event = await events.next();
      if (event.done) throw new Error("the stream has ended");
      return toChanges(event.value);
    },
    close() {
      stop.abort();
      return events.return();
    },
  });
  return {};
}

async function next({ watch, count, wait_ms }: Message): Promise<object> {
  const stream = lookUp(streams, watch);
  const expired = wait_ms === undefined ? [] : [setTimeout(wait_ms, undefined, { ref: false })];
  const changes = [];
  while (changes.length < count) {
    stream.pending ??= stream.read();
    const event = await Promise.race([stream.pending, ...expired]);
    if (event === undefined) break;
    stream.pending = undefined;
    changes.push(...event);
  }
  return { changes };
}

async function update(client: nomad.Client, request: Message): Promise<object> {
  const key = bytes(request.key);
  const options = { ttlMs: request.ttl_ms };
  const pairs = request.elements.map(({ name, value }) => [bytes(name), bytes(value)] as const);
  const names = pairs.map(([name]) => name);
  const values = pairs.map(([, value]) => value);
  if (request.operation === "map_incr") {
    const result = await client.map(key).incr(bytes(request.elements[0]?.name), integer(request.by), options);
    return { ...fromAccepted(result), result: result.value };
  }
  const operations = new Map([
    ["set_add", () => client.set(key).add(names, options)],
    ["set_remove", () => client.set(key).remove(names, options)],
    ["map_put", () => client.map(key).put(pairs, options)],
    ["map_remove", () => client.map(key).remove(names, options)],
    ["list_push", () => client.list(key).push(values, options)],
    ["list_push_front", () => client.list(key).pushFront(values, options)],
  ]);
  const result = await lookUp(operations, request.operation)();
  return { ...fromAccepted(result), result: result.count?.toString() };
}

async function read(client: nomad.Client, request: Message): Promise<object[]> {
  const key = bytes(request.key);
  const name = request.name === undefined ? undefined : bytes(request.name);
  if (request.type === "list") return (await collect(client.list(key).items())).map((value) => ({ value }));
  if (request.type === "set") {
    if (name) return (await client.set(key).has(name)) ? [{ name }] : [];
    return (await collect(client.set(key).members())).map((member) => ({ name: member }));
  }
  if (!name) return (await collect(client.map(key).entries())).map(([field, value]) => ({ name: field, value }));
  const value = await client.map(key).get(name);
  return value ? [{ name, value }] : [];
}

async function lock(client: nomad.Client, request: Message): Promise<object> {
  const { ttl_ms: ttlMs, wait_ms: waitMs } = request;
  const name = bytes(request.name);
  const value = bytes(request.value);
  const wait = () => (value.length > 0 ? client.campaign(name, value, { ttlMs }) : client.lock(name, { ttlMs }));
  const held = await (waitMs === undefined ? wait() : client.tryLock(name, { ttlMs, waitMs, value }));
  if (!held) return { held: false };
  locks.set(request.lease, held);
  leases.set(request.lease, held);
  return { held: true, token: held.token };
}

async function register(client: nomad.Client, { lease, key, value, ttl_ms }: Message): Promise<object> {
  try {
    leases.set(lease, await client.register(bytes(key), bytes(value), { ttlMs: ttl_ms }));
    return { held: true };
  } catch (error) {
    if (error instanceof nomad.AlreadyRegisteredError) return { held: false };
    throw error;
  }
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
    case "unwatch":
      await lookUp(streams, request.watch).close();
      streams.delete(request.watch);
      return {};
    case "release":
      await lookUp(leases, request.lease).release();
      return {};
    case "lost": {
      const { signal } = lookUp(leases, request.lease);
      await setTimeout(request.wait_ms ?? 0, undefined, { signal }).catch(() => undefined);
      return { lost: signal.aborted };
    }
    case "proclaim":
      await lookUp(locks, request.lease).proclaim(bytes(request.value));
      return {};
  }
  const { client, attempts, breakers } = lookUp(sessions, request.client);
  const key = bytes(request.key);
  const tests = [request.if ?? []].flat();
  const condition = tests[0] && toCondition(tests[0]);
  const ttlMs = request.ttl_ms;
  const allowAccepted = true;
  switch (request.op) {
    case "get": {
      const options = { at: integer(request.at), stale: request.stale, skipRenewal: request.skip_renewal };
      return { row: fromRow(await client.get(key, options)) };
    }
    case "get_many":
      return { rows: (await client.getMany(request.keys.map(bytes), { at: integer(request.at) })).map(fromRow) };
    case "put":
      return fromWrite(await client.put(key, bytes(request.value), { ttlMs, if: condition, allowAccepted }));
    case "delete":
      return fromWrite(await client.delete(key, { if: condition, allowAccepted }));
    case "incr":
      return fromAccepted(
        await client.incr(key, integer(request.by) ?? 1n, { ttlMs, allowAccepted, ...toSumBounds(request) }),
      );
    case "expire":
      return fromAccepted(await (request.persist ? client.persist(key) : client.expire(key, ttlMs ?? 0)));
    case "count":
      return { count: await client.count(toRange(request.range)) };
    case "delete_prefix":
      return client.deletePrefix(bytes(request.prefix));
    case "query":
      return { rows: (await collect(client.query(request.query))).map((row) => Object.values(row).map(fromColumn)) };
    case "update":
      return update(client, request);
    case "read":
      return { elements: await read(client, request) };
    case "length":
      return { length: await client[request.type](key).size() };
    case "lock":
      return lock(client, request);
    case "register":
      return register(client, request);
    case "holder":
      return { holder: (await client.lockHolder(bytes(request.name))) ?? null };
    case "publish":
      return { receivers: await client.publish(bytes(request.channel), bytes(request.message)) };
    case "snapshot":
      return { at: await client.snapshot() };
    case "txn": {
      const fence = request.fence === undefined ? [] : [lookUp(locks, request.fence).condition];
      const { done, ts, results } = await client.txn({
        if: [...tests.map((test) => ({ key: bytes(test.key), ...toCondition(test) })), ...fence],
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
    case "create_feed":
      await client.createFeed(request.feed, bytes(request.prefix), { keepMs: request.keep_ms });
      return {};
    case "find_feed": {
      const feed = (await client.feeds()).find(({ name }) => name === request.feed);
      return { feed: feed ? { ...feed, keep_ms: feed.keepMs } : null };
    }
    case "delete_feed":
      return { existed: await client.deleteFeed(request.feed) };
    case "consume":
      return consume(client, request);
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
    case "watch":
      return openStream(
        request.watch,
        (signal) => {
          const options = { after: integer(request.after), previous: request.previous, signal };
          return request.key === undefined
            ? client.watch(toRange(request.range), options)
            : client.watchKey(key, options);
        },
        fromEvent,
      );
    case "observe":
      return openStream(
        request.watch,
        (signal) => client.observeLock(bytes(request.name), { signal }),
        (holder) => [{ holder: holder ?? null }],
      );
    case "subscribe": {
      const names = { channels: request.channels?.map(bytes), patterns: request.patterns?.map(bytes) };
      return openStream(
        request.watch,
        (signal) => client.subscribe(names, { signal }),
        (event) => [event.kind === "gap" ? { gap: true } : { ...event, pattern: event.pattern ?? "" }],
      );
    }
    case "events":
      return {
        attempts: attempts.splice(0).map((attempt) => ({ ...attempt, method: attempt.method.toLowerCase() })),
        breakers: breakers.splice(0),
      };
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
