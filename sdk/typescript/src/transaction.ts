// Optimistic transactions: a closure reads at one snapshot and buffers its writes, and the commit validates the reads.

import { type Expiry, toKeyRange, toOperation } from "./data.js";
import type { Deadline } from "./deadline.js";
import { ConflictError, HistoryExpiredError, LeaseLostError, NomadError, UnavailableError } from "./errors.js";
import * as wire from "./generated/nomad/v1/kv.js";
import {
  type Bounds,
  boundsOfKey,
  type Bytes,
  contains,
  type KeyRange,
  mapKey,
  splitAfter,
  toBounds,
  toBuffer,
} from "./keys.js";
import type { Lock } from "./lock.js";
import { type CallOptions, checkOptions } from "./options.js";
import { checkProperties } from "./properties.js";
import { scan, type ScanOptions, toLimit } from "./range.js";
import type { Retrier } from "./retry.js";
import { TransactionSnapshot } from "./transaction-snapshot.js";

/** A key and its value in a transaction. It has no timestamp, because it may be an uncommitted write. */
export interface Entry {
  key: Buffer;
  value: Buffer;
}

/** One run of a transaction's closure. Reads see the snapshot, overlaid with the transaction's own writes. */
export interface Transaction {
  /** The timestamp of the snapshot. If a shard was unavailable, using it restarts the closure, which waits for all shards. */
  readonly at: bigint;
  /** Returns the key's value, or `undefined` if the key does not exist. */
  get(key: Bytes): Promise<Buffer | undefined>;
  /**
   * Iterates over a range, including the transaction's writes from before the iteration. A concurrent change to the
   * part that has been iterated over, including an insertion, is a conflict.
   */
  range(range: KeyRange, options?: ScanOptions): AsyncGenerator<Entry, void>;
  /** Buffers a write until the commit. */
  put(key: Bytes, value: Bytes, options?: Expiry): void;
  /** Buffers a deletion until the commit. */
  delete(key: Bytes): void;
  /** Lets the transaction commit only while the lock is held. Throws a `LeaseLostError` if it is not held. */
  requireLock(lock: Pick<Lock, "condition">): Promise<void>;
}

export async function runTransaction<T>(
  retrier: Retrier,
  closure: (transaction: Transaction) => T | Promise<T>,
  options: CallOptions,
): Promise<T> {
  checkOptions("transaction", options);
  const deadline = retrier.deadline(options);
  let snapshot: TransactionSnapshot | undefined;
  for (;;) {
    deadline.signal?.throwIfAborted();
    deadline.affinity = {};
    snapshot = new TransactionSnapshot(retrier, deadline, snapshot);
    await snapshot.begin();
    const run = new Run(retrier, deadline, snapshot);
    let result: T;
    try {
      result = await closure(run);
    } catch (error) {
      if (snapshot.mustRestart) continue;
      throw error;
    } finally {
      run.finish();
    }
    if (snapshot.mustRestart) continue;
    try {
      await run.commit();
      return result;
    } catch (error) {
      const outdated = error instanceof ConflictError || error instanceof HistoryExpiredError;
      if (!outdated || !(await deadline.backOff())) throw error;
    }
  }
}

class Run implements Transaction {
  readonly #retrier: Retrier;
  readonly #deadline: Deadline;
  readonly #snapshot: TransactionSnapshot;
  readonly #writes = new Map<string, wire.Operation>();
  readonly #readKeys = new Map<string, Buffer>();
  /** For each iteration, the part of its range that the closure has seen. */
  readonly #readRanges = new Map<symbol, Bounds>();
  #finished = false;

  constructor(retrier: Retrier, deadline: Deadline, snapshot: TransactionSnapshot) {
    this.#retrier = retrier;
    this.#deadline = deadline;
    this.#snapshot = snapshot;
  }

  get at(): bigint {
    if (!this.#finished) this.#snapshot.requireComplete();
    return this.#snapshot.at;
  }

  async get(bytes: Bytes): Promise<Buffer | undefined> {
    this.#checkActive();
    const key = toBuffer(bytes);
    const own = this.#writes.get(mapKey(key));
    if (own) return own.put && Buffer.from(own.put.value);
    this.#readKeys.set(mapKey(key), key);
    const request = wire.GetRequest.create({ key, at: await this.#snapshot.cover(boundsOfKey(key)) });
    return (await this.#retrier.read("get", request, this.#deadline)).row?.value;
  }

  async *range(range: KeyRange, options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    this.#checkActive();
    checkProperties("the options of range in a transaction", options, ["limit", "reverse"]);
    const bounds = toBounds(range);
    const reverse = options.reverse ?? false;
    let remaining = toLimit(options);
    if (remaining === 0) return;
    const own = [...this.#writes.values()].filter(({ key }) => contains(bounds, key));
    const at = await this.#snapshot.cover(bounds);
    const { remainingMs: timeoutMs, stepMs: attemptTimeoutMs, signal, affinity } = this.#deadline;
    if (timeoutMs <= 0) throw new UnavailableError("the timeout passed before the range could be read");
    // Each own deletion can hide one stored row.
    const limit = remaining + own.filter((write) => write.delete).length;
    const stored = scan(this.#retrier, bounds, { at, reverse, limit, timeoutMs, attemptTimeoutMs, signal }, affinity);
    const iteration = Symbol();
    for await (const entry of overlay(stored, own, reverse)) {
      this.#checkActive();
      this.#readRanges.set(iteration, splitAfter(bounds, Buffer.from(entry.key), reverse).covered);
      yield entry;
      if (--remaining === 0) return;
    }
    this.#readRanges.set(iteration, bounds);
  }

  put(key: Bytes, value: Bytes, options: Expiry = {}): void {
    checkProperties("the options of put in a transaction", options, ["ttlMs"]);
    this.#buffer(toOperation({ op: "put", key, value, ttlMs: options.ttlMs }));
  }

  delete(key: Bytes): void {
    this.#buffer(toOperation({ op: "delete", key }));
  }

  async requireLock({ condition: { key, value } }: Pick<Lock, "condition">): Promise<void> {
    if ((await this.get(key))?.equals(value)) return;
    throw new LeaseLostError(`the transaction requires the lock at \`${key.toString()}\`, which is no longer held`);
  }

  finish(): void {
    this.#finished = true;
  }

  /** A run without writes has seen one consistent snapshot, and needs no validation. */
  async commit(): Promise<void> {
    if (this.#writes.size === 0) return;
    const reads: wire.Read[] = [
      ...[...this.#readKeys.values()].map((key) => ({ key })),
      ...[...this.#readRanges.values()].map((bounds) => ({ range: toKeyRange(bounds) })),
    ];
    // The first read has failed or is still pending, and a read set needs a timestamp.
    const [first] = this.#readKeys.values();
    if (first && this.#snapshot.at === 0n) await this.#snapshot.cover(boundsOfKey(first));
    const request = { conditions: [], then: [...this.#writes.values()], otherwise: [], at: this.#snapshot.at, reads };
    await this.#retrier.write("txn", request, this.#deadline, true);
  }

  #buffer(write: wire.Operation): void {
    this.#checkActive();
    this.#writes.set(mapKey(write.key), write);
  }

  #checkActive(): void {
    if (this.#finished) throw new NomadError("the transaction is used after its closure has returned");
  }
}

/** Merges sorted rows with buffered writes, which take precedence. */
async function* overlay(
  stored: AsyncIterable<Entry>,
  writes: wire.Operation[],
  reverse: boolean,
): AsyncGenerator<Entry, void> {
  const order = (a: Buffer, b: Buffer): number => (reverse ? b.compare(a) : a.compare(b));
  const written = new Set(writes.map(({ key }) => mapKey(key)));
  // A stack, with the next entry on top.
  const pending = writes
    .flatMap(({ key, put }) => (put ? [{ key: Buffer.from(key), value: Buffer.from(put.value) }] : []))
    .sort((a, b) => order(b.key, a.key));
  for await (const { key, value } of stored) {
    for (let next = pending.at(-1); next && order(next.key, key) <= 0; next = pending.at(-1)) {
      pending.pop();
      yield next;
    }
    if (!written.has(mapKey(key))) yield { key, value };
  }
  yield* pending.reverse();
}
