// The client: the public methods, on top of the retry loops.

import { Batch, type BatchOptions } from "./batch.js";
import { GrpcConnection } from "./connection.js";
import { type Context, readContext, validateContext } from "./context.js";
import {
  type Condition,
  type Expiry,
  fromResult,
  fromRow,
  type Operation,
  type OperationResult,
  type Row,
  toCondition,
  toOperation,
  toTtl,
} from "./data.js";
import { systemClock } from "./deadline.js";
import * as wire from "./generated/nomad/v1/kv.js";
import { Graph } from "./graph.js";
import { combineHooks } from "./hooks.js";
import { type Bytes, type KeyRange, toBounds, toBuffer } from "./keys.js";
import { type CallOptions, checkOptions, type ClientOptions, toSettings } from "./options.js";
import { checkProperties } from "./properties.js";
import { type Json, type QueryOptions, runQuery } from "./query.js";
import { type RangeOptions, scan } from "./range.js";
import { Retrier } from "./retry.js";
import { runTransaction, type Transaction } from "./transaction.js";
import { follow, type WatchEvent, type WatchOptions } from "./watch.js";

export interface GetOptions extends CallOptions {
  /** Reads the state at this timestamp. */
  at?: bigint | undefined;
  /**
   * Reads from any replica. The result may be out of date, but the read needs no quorum. By default, this is true if
   * the key's data class has `reads=stale`.
   */
  stale?: boolean | undefined;
}

export interface WriteOptions extends CallOptions {
  /** Applies the write only if the condition holds. */
  if?: Condition | undefined;
}

export interface PutOptions extends WriteOptions, Expiry {}

/** A write was applied at `ts`. */
export interface Applied {
  done: true;
  ts: bigint;
}

export interface Deleted extends Applied {
  existed: boolean;
}

/** The condition of a write did not hold. */
export interface ConditionFailed {
  done: false;
  /** The key's row, without its expiry time, or `undefined` if the key does not exist. */
  current: Row | undefined;
}

/** A conditional transaction. A key can appear only once in each list. */
export interface Txn {
  if?: readonly (Condition & { key: Bytes })[] | undefined;
  /** Executed if all conditions hold. */
  then?: readonly Operation[] | undefined;
  /** Executed otherwise. */
  else?: readonly Operation[] | undefined;
}

export interface TxnResult {
  /** Whether the conditions held. */
  done: boolean;
  ts: bigint;
  /** One result per executed operation, or `undefined` if the response was lost and a retry could not obtain them. */
  results: OperationResult[] | undefined;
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
   * @param source A context, or the path of a file from `nomad context export --sdk`.
   */
  static async connect(
    source: string | URL | Context,
    options: ClientOptions & { signal?: AbortSignal | undefined } = {},
  ): Promise<Client> {
    checkOptions("connect", options, "discovery", "breakerThreshold", "breakerCooldownMs", "hooks");
    const isPath = typeof source === "string" || source instanceof URL;
    const context = isPath ? await readContext(source) : structuredClone(source);
    checkProperties("a context", context, ["gateways", "gatewayCa", "tls", "token", "insecure"]);
    validateContext(context);
    const retrier = new Retrier({
      context,
      settings: toSettings(options),
      hooks: combineHooks([options.hooks ?? []].flat()),
      clock: systemClock,
      connect: (address) => new GrpcConnection(address, context),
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
    checkOptions("get", options, "at", "stale");
    const chosen = options.stale ? wire.Consistency.CONSISTENCY_STALE : wire.Consistency.CONSISTENCY_LINEARIZABLE;
    const consistency = options.stale === undefined ? wire.Consistency.CONSISTENCY_UNSPECIFIED : chosen;
    const request = { key: toBuffer(key), at: options.at ?? 0n, consistency };
    const { row } = await this.#retrier.read("get", request, this.#retrier.deadline(options));
    return row && fromRow(row);
  }

  /** Writes a key. A condition that does not hold is a result, not an error. */
  put(key: Bytes, value: Bytes, options?: PutOptions & { if?: undefined }): Promise<Applied>;
  put(key: Bytes, value: Bytes, options: PutOptions): Promise<Applied | ConditionFailed>;
  async put(key: Bytes, value: Bytes, options: PutOptions = {}): Promise<Applied | ConditionFailed> {
    checkOptions("put", options, "if", "ttlMs");
    const request = { key: toBuffer(key), value: toBuffer(value), ttlMs: toTtl(options), condition: guard(options) };
    const { done, ts, current } = await this.#retrier.write("put", request, this.#retrier.deadline(options));
    return done ? { done, ts } : { done, current: current && fromRow(current) };
  }

  /** Deletes a key. A condition that does not hold is a result, not an error. */
  delete(key: Bytes, options?: WriteOptions & { if?: undefined }): Promise<Deleted>;
  delete(key: Bytes, options: WriteOptions): Promise<Deleted | ConditionFailed>;
  async delete(key: Bytes, options: WriteOptions = {}): Promise<Deleted | ConditionFailed> {
    checkOptions("delete", options, "if");
    const request = { key: toBuffer(key), condition: guard(options) };
    const { done, ts, existed, current } = await this.#retrier.write(
      "delete",
      request,
      this.#retrier.deadline(options),
    );
    return done ? { done, ts, existed } : { done, current: current && fromRow(current) };
  }

  /** Adds to the decimal integer that a key holds, and returns the sum. A missing key counts as 0. */
  async incr(key: Bytes, by = 1n, options: CallOptions = {}): Promise<{ value: bigint; ts: bigint }> {
    checkOptions("incr", options);
    return this.#retrier.write("incr", { key: toBuffer(key), by }, this.#retrier.deadline(options));
  }

  /** Returns a timestamp for `at` or `after` that covers every write acknowledged before the call. */
  async snapshot(options: CallOptions = {}): Promise<bigint> {
    checkOptions("snapshot", options);
    const { at } = await this.#retrier.read("snapshot", { ranges: [] }, this.#retrier.deadline(options));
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
    const request = { conditions, then, otherwise, at: 0n, reads: [] };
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
    const send = (then: wire.Operation[]) => {
      const request = { conditions: [], then, otherwise: [], at: 0n, reads: [] };
      return this.#retrier.write("txn", request, this.#retrier.deadline(options));
    };
    return new Batch(send, options);
  }

  /** Iterates over the rows of a range at one timestamp. Throws a `HistoryExpiredError` if that snapshot expires. */
  range(range: KeyRange, options: RangeOptions = {}): AsyncGenerator<Row, void> {
    checkOptions("range", options, "limit", "reverse", "keysOnly", "at");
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
    checkOptions("watch", options, "after", "once", "progress");
    return follow(this.#retrier, toBounds(range), options);
  }

  /** Closes all connections. Calls in progress throw a `ClosedError`, or an `UnknownOutcomeError` if they write. */
  close(): void {
    this.#retrier.pool.close();
  }
}

function guard(options: WriteOptions): wire.Condition | undefined {
  return options.if === undefined ? undefined : toCondition(options.if);
}
