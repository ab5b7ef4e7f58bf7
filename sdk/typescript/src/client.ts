// The client: the public methods, on top of the retry loops.

import { resolve } from "node:path";

import { Batch, type BatchOptions, groupSender } from "./batch.js";
import { NomadList, NomadMap, NomadSet } from "./collections.js";
import { GrpcConnection } from "./connection.js";
import { type Context, defaultContextPath, readContext, validateContext } from "./context.js";
import { ContextSource } from "./context-source.js";
import { fromResult, fromRow, type Row, toCondition, toKeyRange, toOperation, toTimestamp, toTtl } from "./data.js";
import { systemClock } from "./deadline.js";
import {
  cursorOf,
  type Feed,
  type FeedBatch,
  type FeedOptions,
  followFeed,
  type FollowOptions,
  fromFeed,
} from "./feed.js";
import * as wire from "./generated/nomad/v1/kv.js";
import { Graph } from "./graph.js";
import { combineHooks } from "./hooks.js";
import { boundsOfKey, type Bytes, type KeyRange, toBounds, toBuffer, toBuffers } from "./keys.js";
import { type Lease, type LeaseOptions, register } from "./lease.js";
import { Contender, type Lock, type LockHolder, observe, toHolder, type TryLockOptions } from "./lock.js";
import { type CallOptions, checkOptions, type ClientOptions, positive, toSettings } from "./options.js";
import { checkProperties } from "./properties.js";
import { type Channels, subscribe, type Subscription } from "./pubsub.js";
import { type Json, type QueryOptions, runQuery } from "./query.js";
import { type RangeOptions, scan } from "./range.js";
import { Retrier } from "./retry.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { follow, type WatchEvent, type WatchOptions } from "./watch.js";
import {
  type Acceptance,
  type Applied,
  type ConditionFailed,
  type Deleted,
  type Incremented,
  type IncrOptions,
  type OrAccepted,
  orAccepted,
  type PrefixDeletion,
  type PutOptions,
  type Txn,
  type TxnResult,
  type WriteOptions,
} from "./writes.js";

export interface GetManyOptions extends CallOptions {
  /** Reads the state at this timestamp. */
  at?: bigint | undefined;
  /** Does not extend the life of a key whose class has `renew=yes`, such as a session. */
  skipRenewal?: boolean | undefined;
}

export interface GetOptions extends GetManyOptions {
  /**
   * Reads from any replica. The result may be out of date, but the read needs no quorum. By default, this is true if
   * the key's data class has `reads=stale`.
   */
  stale?: boolean | undefined;
}

/** A connection to a cluster. Create one per process, and use it concurrently. */
export class Client {
  readonly #retrier: Retrier;

  /** @internal */
  constructor(retrier: Retrier) {
    this.#retrier = retrier;
  }

  /**
   * Connects to a cluster, and verifies the token.
   *
   * @param source A context, or the path of a file from `nomad context export --sdk`. The default is
   *   `NODENOMAD_CONTEXT`. The client follows a file: it uses a new token, CA or list of gateways without a restart.
   */
  static async connect(
    source: string | URL | Context = defaultContextPath(),
    options: ClientOptions & { signal?: AbortSignal | undefined } = {},
  ): Promise<Client> {
    const own = ["discovery", "breakerThreshold", "breakerCooldownMs", "gzip", "multiplexing", "hooks"] as const;
    checkOptions("connect", options, ...own);
    const context = await openContext(source);
    const retrier = new Retrier({
      context,
      settings: toSettings(options),
      hooks: combineHooks([options.hooks ?? []].flat()),
      clock: systemClock,
      connect: (address) => new GrpcConnection(address, context.current, options),
    });
    try {
      await retrier.refresh(retrier.deadline(options));
    } catch (error) {
      retrier.pool.close();
      throw error;
    }
    return new Client(retrier);
  }

  /** The addresses of the gateways that the client knows. */
  get gateways(): string[] {
    return this.#retrier.pool.addresses;
  }

  /** Returns the key's row, or `undefined` if the key does not exist. */
  async get(key: Bytes, options: GetOptions = {}): Promise<Row | undefined> {
    checkOptions("get", options, "at", "stale", "skipRenewal");
    const chosen = options.stale ? wire.Consistency.CONSISTENCY_STALE : wire.Consistency.CONSISTENCY_LINEARIZABLE;
    const consistency = options.stale === undefined ? wire.Consistency.CONSISTENCY_UNSPECIFIED : chosen;
    const request = { key: toBuffer(key), consistency, ...readFields(options) };
    const { row } = await this.#retrier.read("get", request, this.#retrier.deadline(options));
    return row && fromRow(row);
  }

  /** Returns the rows of up to 1,024 keys, in the order of the keys. The keys on disk are read from one snapshot. */
  async getMany(keys: Iterable<Bytes>, options: GetManyOptions = {}): Promise<(Row | undefined)[]> {
    checkOptions("getMany", options, "at", "skipRenewal");
    const request = { keys: toBuffers(keys), ...readFields(options) };
    const { results } = await this.#retrier.read("getMany", request, this.#retrier.deadline(options));
    return results.map(({ row }) => row && fromRow(row));
  }

  /** Counts the keys of a range, including collections and memory keys. A large range needs a long timeout. */
  async count(range: KeyRange, options: CallOptions = {}): Promise<number> {
    checkOptions("count", options);
    const request = { range: toKeyRange(toBounds(range)) };
    return Number((await this.#retrier.read("count", request, this.#retrier.deadline(lengthy(options)))).count);
  }

  /** Writes a key. A condition that does not hold is a result, not an error. */
  put(key: Bytes, value: Bytes, options: PutOptions & Acceptance & { if?: undefined }): Promise<OrAccepted<Applied>>;
  put(key: Bytes, value: Bytes, options: PutOptions & Acceptance): Promise<OrAccepted<Applied> | ConditionFailed>;
  put(key: Bytes, value: Bytes, options?: PutOptions & { if?: undefined }): Promise<Applied>;
  put(key: Bytes, value: Bytes, options: PutOptions): Promise<Applied | ConditionFailed>;
  async put(key: Bytes, value: Bytes, options: PutOptions & Partial<Acceptance> = {}): Promise<object> {
    checkOptions("put", options, "if", "ttlMs", "allowAccepted");
    const request = { key: toBuffer(key), value: toBuffer(value), ttlMs: toTtl(options), ...writeFields(options) };
    const response = await this.#retrier.write("put", request, this.#retrier.deadline(options));
    const { done, ts, current } = response;
    return done ? orAccepted(response, { done, ts }) : { done, current: current && fromRow(current) };
  }

  /** Deletes a key, which can hold a collection. A condition that does not hold is a result, not an error. */
  delete(key: Bytes, options: WriteOptions & Acceptance & { if?: undefined }): Promise<OrAccepted<Deleted>>;
  delete(key: Bytes, options: WriteOptions & Acceptance): Promise<OrAccepted<Deleted> | ConditionFailed>;
  delete(key: Bytes, options?: WriteOptions & { if?: undefined }): Promise<Deleted>;
  delete(key: Bytes, options: WriteOptions): Promise<Deleted | ConditionFailed>;
  async delete(key: Bytes, options: WriteOptions & Partial<Acceptance> = {}): Promise<object> {
    checkOptions("delete", options, "if", "allowAccepted");
    const request = { key: toBuffer(key), ...writeFields(options) };
    const response = await this.#retrier.write("delete", request, this.#retrier.deadline(options));
    const { done, ts, existed, current } = response;
    return done ? orAccepted(response, { done, ts, existed }) : { done, current: current && fromRow(current) };
  }

  /** Adds to the decimal integer that a key holds, and returns the sum. A missing key counts as 0. */
  incr(key: Bytes, by: bigint | number, options: IncrOptions & Acceptance): Promise<OrAccepted<Incremented>>;
  incr(key: Bytes, by?: bigint | number, options?: IncrOptions): Promise<Incremented>;
  async incr(key: Bytes, by: bigint | number = 1n, options: IncrOptions & Partial<Acceptance> = {}): Promise<object> {
    checkOptions("incr", options, "ttlMs", "min", "max", "allowAccepted");
    const { allowAccepted = false, ttlMs, min, max } = options;
    const { key: name, incr, add } = toOperation({ op: "incr", key, by, ttlMs, min, max });
    const deadline = this.#retrier.deadline(options);
    const response = await (incr
      ? this.#retrier.write("incr", { key: name, ...incr, allowAccepted }, deadline)
      : this.#retrier.write("add", { key: name, add }, deadline));
    return orAccepted(response, { value: response.value, ts: response.ts });
  }

  /** Makes a key expire `ttlMs` from now, and keeps its value. A missing key is not created. */
  async expire(key: Bytes, ttlMs: number, options: CallOptions = {}): Promise<OrAccepted<{ existed: boolean }>> {
    checkOptions("expire", options);
    return this.#changeTtl({ key: toBuffer(key), ttlMs: toTtl({ ttlMs: positive("ttlMs", ttlMs) }) }, options);
  }

  /** Removes the time to live of a key, and keeps its value. */
  async persist(key: Bytes, options: CallOptions = {}): Promise<OrAccepted<{ existed: boolean }>> {
    checkOptions("persist", options);
    return this.#changeTtl({ key: toBuffer(key), persist: true }, options);
  }

  /** Deletes all keys with a prefix, which must not be empty. This is not atomic, and can need a long timeout. */
  async deletePrefix(prefix: Bytes, options: CallOptions = {}): Promise<PrefixDeletion> {
    checkOptions("deletePrefix", options);
    const deadline = this.#retrier.deadline(lengthy(options));
    const response = await this.#retrier.writeOnce("deletePrefix", { prefix: toBuffer(prefix) }, deadline);
    const { deleted, job, skippedPrefixes } = response;
    return { deleted: Number(deleted), job: job || undefined, skippedPrefixes };
  }

  /** Returns a timestamp for `at` or `after` that covers every write acknowledged before the call. */
  async snapshot(options: CallOptions = {}): Promise<bigint> {
    checkOptions("snapshot", options);
    const request = wire.SnapshotRequest.create();
    const { at } = await this.#retrier.read("snapshot", request, this.#retrier.deadline(options));
    this.#retrier.pool.observe(at);
    return at;
  }

  /** Atomically tests conditions and executes one of two branches, in a single request. */
  async txn(txn: Txn, options: CallOptions = {}): Promise<TxnResult> {
    checkProperties("a transaction", txn, ["if", "then", "else"]);
    checkOptions("txn", options);
    const conditions = (txn.if ?? []).map(({ key, ...test }) => ({ key: toBuffer(key), condition: toCondition(test) }));
    const then = (txn.then ?? []).map(toOperation);
    const otherwise = (txn.else ?? []).map(toOperation);
    const request = wire.TxnRequest.create({ conditions, then, otherwise });
    const response = await this.#retrier.write("txn", request, this.#retrier.deadline(options));
    const executed = response.done ? then : otherwise;
    const results = response.results.map((result, index) => fromResult(executed[index], result));
    return { done: response.done, ts: response.ts, results: response.resultsMissing ? undefined : results };
  }

  /**
   * Runs the closure as a serializable transaction, and returns the closure's result.
   *
   * After a conflict the closure runs again, so it should have no other side effects. It never runs again after an
   * unknown outcome. If it throws, nothing is written. The timeout covers all runs.
   */
  transaction<T>(closure: (transaction: Transaction) => T | Promise<T>, options: CallOptions = {}): Promise<T> {
    return runTransaction(this.#retrier, closure, options);
  }

  /** Starts a bulk write, which is not atomic. */
  batch(options: BatchOptions = {}): Batch {
    checkOptions("batch", options, "groupSize", "groupBytes", "concurrency");
    return new Batch(groupSender(this.#retrier, options), options);
  }

  /** Iterates over the rows of a range at one timestamp. Throws a `HistoryExpiredError` if that snapshot expires. */
  range(range: KeyRange, options: RangeOptions = {}): AsyncGenerator<Row, void> {
    checkOptions("range", options, "limit", "reverse", "keysOnly", "at", "onSkipped");
    return scan(this.#retrier, toBounds(range), options);
  }

  /**
   * Runs a statement of the SQL subset at one timestamp, and iterates over its rows as objects. Throws an
   * `UnavailableError` if the stream breaks after the first row.
   */
  query(sql: string, options: QueryOptions = {}): AsyncGenerator<Record<string, Json>, void> {
    return runQuery(this.#retrier, sql, options);
  }

  /** Returns the graph that `nomad graph create` has created under a key prefix. This sends no request. */
  graph(prefix: string): Graph {
    return new Graph(this.#retrier, prefix);
  }

  /**
   * Iterates over the changes to a range in timestamp order, without gaps or duplicates. Throws a `HistoryExpiredError`
   * if the cluster no longer has the changes. To stop, leave the loop or abort the signal.
   */
  watch(range: KeyRange, options: WatchOptions = {}): AsyncGenerator<WatchEvent, void> {
    checkOptions("watch", options, "after", "once", "progress", "previous");
    return follow(this.#retrier, toBounds(range), options);
  }

  /** Like {@link watch}, for one key. */
  watchKey(key: Bytes, options: WatchOptions = {}): AsyncGenerator<WatchEvent, void> {
    checkOptions("watchKey", options, "after", "once", "progress", "previous");
    return follow(this.#retrier, boundsOfKey(toBuffer(key)), options);
  }

  /** Creates a feed of the changes to a prefix, from now on, for this user. If it exists, it keeps its position. */
  async createFeed(name: string, prefix: Bytes, options: FeedOptions = {}): Promise<Feed> {
    checkOptions("createFeed", options, "keepMs");
    const keepMs = options.keepMs === undefined ? 0n : BigInt(Math.ceil(positive("keepMs", options.keepMs)));
    const request = { name, prefix: toBuffer(prefix), keepMs };
    return fromFeed(await this.#retrier.writeIdempotent("createFeed", request, this.#retrier.deadline(options)));
  }

  /** Lists the feeds whose keys the user is allowed to read. */
  async feeds(options: CallOptions = {}): Promise<Feed[]> {
    checkOptions("feeds", options);
    return (await this.#retrier.read("listFeeds", {}, this.#retrier.deadline(options))).feeds.map(fromFeed);
  }

  /** Removes a feed, releases its history, and returns whether it existed. */
  async deleteFeed(name: string, options: CallOptions = {}): Promise<boolean> {
    checkOptions("deleteFeed", options);
    return (await this.#retrier.writeOnce("deleteFeed", { name }, this.#retrier.deadline(options))).existed;
  }

  /**
   * Iterates over the changes of a feed, from its stored position. Advance the feed over each batch before you read the
   * next. Throws a `FeedBrokenError` instead of skipping a change.
   */
  follow(name: string, options: FollowOptions = {}): AsyncGenerator<FeedBatch, void> {
    checkOptions("follow", options, "once", "previous");
    return followFeed(this.#retrier, name, options);
  }

  /** Marks a batch as consumed, after its effects outside the cluster. See also {@link Transaction.advance}. */
  async advance(batch: FeedBatch, options: CallOptions = {}): Promise<void> {
    checkOptions("advance", options);
    const request = wire.TxnRequest.create({ advance: cursorOf(batch) });
    await this.#retrier.write("txn", request, this.#retrier.deadline(options));
  }

  /** Returns the set that a key holds. This sends no request. */
  set(key: Bytes): NomadSet {
    if (arguments.length > 1)
      throw new TypeError("`set` returns the set that a key holds; to write a value, use `put`");
    return new NomadSet(this.#retrier, key);
  }

  /** Returns the map that a key holds. This sends no request. */
  map(key: Bytes): NomadMap {
    return new NomadMap(this.#retrier, key);
  }

  /** Returns the list that a key holds. This sends no request. */
  list(key: Bytes): NomadList {
    return new NomadList(this.#retrier, key);
  }

  /** Publishes a message, and returns the number of subscriptions for which it was queued. */
  async publish(channel: Bytes, message: Bytes, options: CallOptions = {}): Promise<number> {
    checkOptions("publish", options);
    const request = { channel: toBuffer(channel), message: toBuffer(message) };
    return Number((await this.#retrier.writeOnce("publish", request, this.#retrier.deadline(options))).receivers);
  }

  /**
   * Resolves when the subscription is active, so that it receives every later message or reports a gap. To unsubscribe,
   * leave the loop over its events, or abort the signal.
   */
  subscribe(names: Channels, options: CallOptions = {}): Promise<Subscription> {
    return subscribe(this.#retrier, names, options);
  }

  /** Waits in the lock's queue until it holds the lock, or the signal is aborted. The timeout limits each outage. */
  async lock(name: Bytes, options: LeaseOptions = {}): Promise<Lock> {
    checkOptions("lock", options, "ttlMs");
    return this.campaign(name, "", options);
  }

  /** Returns `undefined` if the lock is busy, or is still busy after `waitMs`. */
  async tryLock(name: Bytes, options: TryLockOptions = {}): Promise<Lock | undefined> {
    checkOptions("tryLock", options, "ttlMs", "waitMs", "value");
    return new Contender(this.#retrier, name, options).acquire();
  }

  /** Waits until it leads an election. That is a {@link lock} whose holder publishes a value. */
  async campaign(name: Bytes, value: Bytes, options: LeaseOptions = {}): Promise<Lock> {
    checkOptions("campaign", options, "ttlMs");
    const lock = await this.tryLock(name, { ...options, value: toBuffer(value), waitMs: Infinity });
    if (lock === undefined) throw new Error("a wait without a limit ends only with the lock");
    return lock;
  }

  /** Returns the holder of a lock or the leader of an election, or `undefined` if there is none. */
  async lockHolder(name: Bytes, options: CallOptions = {}): Promise<LockHolder | undefined> {
    checkOptions("lockHolder", options);
    return toHolder(await this.#retrier.read("getLock", { name: toBuffer(name) }, this.#retrier.deadline(options)));
  }

  /** Yields the {@link lockHolder}, at once and after each change. A state that lasts only briefly can be skipped. */
  observeLock(name: Bytes, options: CallOptions = {}): AsyncGenerator<LockHolder | undefined, void> {
    checkOptions("observeLock", options);
    return observe(this.#retrier, toBuffer(name), options);
  }

  /** Writes a key that disappears with this process. Throws an `AlreadyRegisteredError` if it has another value. */
  register(key: Bytes, value: Bytes, options: LeaseOptions = {}): Promise<Lease> {
    return register(this.#retrier, key, value, options);
  }

  /**
   * Closes all connections. Calls in progress throw a `ClosedError`, or an `UnknownOutcomeError` if they write. Locks and
   * registrations that were not released signal their loss, and expire.
   */
  close(): void {
    this.#retrier.pool.close();
  }

  async #changeTtl(request: wire.ExpireRequest, options: CallOptions): Promise<OrAccepted<{ existed: boolean }>> {
    const response = await this.#retrier.writeOnce("expire", request, this.#retrier.deadline(options));
    return orAccepted(response, { existed: response.existed });
  }
}

async function openContext(source: string | URL | Context): Promise<ContextSource> {
  if (typeof source === "string" || source instanceof URL) {
    // The program can change its working directory later.
    const path = typeof source === "string" ? resolve(source) : source;
    return new ContextSource(await readContext(path), systemClock, path);
  }
  const context = structuredClone(source);
  checkProperties("a context", context, ["gateways", "gatewayCa", "tls", "token", "insecure"]);
  validateContext(context);
  return new ContextSource(context, systemClock);
}

function readFields({ at, skipRenewal = false }: GetManyOptions) {
  return { at: toTimestamp("at", at), skipRenewal };
}

function writeFields({ if: condition, allowAccepted = false }: WriteOptions & Partial<Acceptance>) {
  return { condition: condition === undefined ? undefined : toCondition(condition), allowAccepted };
}

/** Gives one attempt the whole timeout, for a call whose duration depends on the number of keys. */
function lengthy(options: CallOptions): CallOptions {
  return { ...options, attemptTimeoutMs: options.attemptTimeoutMs ?? Infinity };
}
