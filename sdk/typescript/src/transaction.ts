// Optimistic transactions: a closure reads at one snapshot and buffers its writes, and the commit validates the reads.

import { type KeptExpiry, type SumBounds, toKeyRange, toOperation } from "./data.js";
import type { Deadline } from "./deadline.js";
import { LeaseLostError, NomadError, UnavailableError } from "./errors.js";
import { cursorOf, type FeedBatch } from "./feed.js";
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
  toBuffers,
} from "./keys.js";
import type { Lock } from "./lock.js";
import { type CallOptions, checkOptions } from "./options.js";
import { checkProperties } from "./properties.js";
import { scan, type ScanOptions, toLimit } from "./range.js";
import type { Retrier } from "./retry.js";
import { type Coverage, TransactionSnapshot } from "./transaction-snapshot.js";
import { Turn } from "./turn.js";
import { additionIn, applyWrite, WriteBuffer } from "./write-buffer.js";

/** A key and its value in a transaction. It has no timestamp, because it may be an uncommitted write. */
export interface Entry {
  key: Buffer;
  value: Buffer;
}

/** One run of a transaction's closure. Reads see the snapshot, overlaid with the transaction's own writes. */
export interface Transaction {
  /** The timestamp of the snapshot. If a shard was unavailable, using it restarts the closure, which waits for all shards. */
  readonly at: bigint;
  /** The commit timestamp, or `undefined` before the commit. Without writes, it is that of the snapshot. */
  readonly committedAt: bigint | undefined;
  /** Returns the key's value, or `undefined` if the key does not exist. */
  get(key: Bytes): Promise<Buffer | undefined>;
  /** Returns the values of up to 1,024 keys in one round, in the order of the keys. */
  getMany(keys: Iterable<Bytes>): Promise<(Buffer | undefined)[]>;
  /**
   * Iterates over a range, including the transaction's writes from before the iteration. A concurrent change to the
   * part that has been iterated over, including an insertion, is a conflict.
   */
  range(range: KeyRange, options?: ScanOptions): AsyncGenerator<Entry, void>;
  /** Buffers a write until the commit. */
  put(key: Bytes, value: Bytes, options?: KeptExpiry): void;
  /**
   * Adds to the key's decimal integer at the commit. This reads nothing, so other writes of the key are no conflict,
   * unless the closure also reads it. Add to the most popular key first: it takes no lock. After an exceeded bound, the
   * closure does not run again. A later put or delete of the key replaces the addition.
   */
  add(key: Bytes, by: bigint | number, bounds?: SumBounds): void;
  /** Buffers a deletion until the commit. */
  delete(key: Bytes): void;
  /**
   * Marks a batch of a feed as consumed when the transaction commits, so that it takes effect exactly once. The commit
   * throws a `FeedMovedError` unless the feed is at the start of the batch.
   */
  advance(batch: FeedBatch): void;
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
  const turn = new Turn(retrier, deadline, String(closure));
  try {
    return await runUntilCommitted(retrier, deadline, turn, closure);
  } catch (error) {
    throw turn.explain(error);
  } finally {
    await turn.end();
  }
}

async function runUntilCommitted<T>(
  retrier: Retrier,
  deadline: Deadline,
  turn: Turn,
  closure: (transaction: Transaction) => T | Promise<T>,
): Promise<T> {
  let snapshot: TransactionSnapshot | undefined;
  for (;;) {
    deadline.signal?.throwIfAborted();
    deadline.affinity = {};
    snapshot = new TransactionSnapshot(retrier, deadline, turn, snapshot);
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
    await run.commit(turn);
    if (run.committedAt !== undefined) return result;
  }
}

class Run implements Transaction {
  committedAt: bigint | undefined;
  readonly #retrier: Retrier;
  readonly #deadline: Deadline;
  readonly #snapshot: TransactionSnapshot;
  readonly #writes = new WriteBuffer();
  readonly #readKeys = new Map<string, Buffer>();
  /** For each iteration, the part of its range that the closure has seen. */
  readonly #readRanges = new Map<symbol, Bounds>();
  #cursor = "";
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
    const own = this.#writes.get(key);
    if (own && !additionIn(own)) return applyWrite(own, undefined);
    const { at, got } = await this.#cover([key], key);
    const { row } = got ?? (await this.#retrier.read("get", wire.GetRequest.create({ key, at }), this.#deadline));
    return applyWrite(own, row?.value);
  }

  async getMany(names: Iterable<Bytes>): Promise<(Buffer | undefined)[]> {
    this.#checkActive();
    const all = toBuffers(names).map((key) => ({ key, own: this.#writes.get(key) }));
    const keys = all.filter(({ own }) => !own || additionIn(own)).map(({ key }) => key);
    const stored = new Map<string, Buffer>();
    if (keys.length > 0) {
      const request = wire.GetManyRequest.create({ keys, at: (await this.#cover(keys)).at });
      for (const { row } of (await this.#retrier.read("getMany", request, this.#deadline)).results) {
        if (row?.collection) throw new NomadError("the key holds a collection", { code: "collection", key: row.key });
        if (row) stored.set(mapKey(row.key), row.value);
      }
    }
    return all.map(({ key, own }) => applyWrite(own, stored.get(mapKey(key))));
  }

  /** Adds keys to the read set, and returns the timestamp at which to read them. */
  #cover(keys: Buffer[], get?: Buffer): Promise<Coverage> {
    for (const key of keys) this.#readKeys.set(mapKey(key), key);
    return this.#snapshot.cover(keys.map(boundsOfKey), get);
  }

  async *range(range: KeyRange, options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    this.#checkActive();
    checkProperties("the options of range in a transaction", options, ["limit", "reverse"]);
    const bounds = toBounds(range);
    const reverse = options.reverse ?? false;
    let remaining = toLimit(options);
    if (remaining === 0) return;
    const written = this.#writes.operations().filter(({ key }) => contains(bounds, key));
    const own = await Promise.all(written.map(async ({ key }) => ({ key, value: await this.get(key) })));
    // Each own deletion can hide one stored row.
    const limit = remaining + written.filter((write) => write.delete).length;
    const { at } = await this.#snapshot.cover([
      { ...bounds, limit: limit === Infinity ? 0 : reverse ? -limit : limit },
    ]);
    const { remainingMs: timeoutMs, stepMs: attemptTimeoutMs, signal, affinity } = this.#deadline;
    if (timeoutMs <= 0) throw new UnavailableError("the timeout passed before the range could be read");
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

  put(key: Bytes, value: Bytes, options: KeptExpiry = {}): void {
    checkProperties("the options of put in a transaction", options, ["ttlMs", "keepTtl"]);
    this.#buffer(toOperation({ op: "put", key, value, ...options }));
  }

  add(key: Bytes, by: bigint | number, bounds: SumBounds = {}): void {
    checkProperties("the bounds of add", bounds, ["min", "max"]);
    this.#buffer(toOperation({ op: "incr", key, by, ...bounds }));
  }

  delete(key: Bytes): void {
    this.#buffer(toOperation({ op: "delete", key }));
  }

  advance(batch: FeedBatch): void {
    this.#checkActive();
    const cursor = cursorOf(batch);
    if (!["", cursor].includes(this.#cursor)) throw new RangeError("a transaction can advance only one batch");
    this.#cursor = cursor;
  }

  async requireLock({ condition: { key, value } }: Pick<Lock, "condition">): Promise<void> {
    if ((await this.get(key))?.equals(value)) return;
    throw new LeaseLostError(`the transaction requires the lock at \`${key.toString()}\`, which is no longer held`);
  }

  finish(): void {
    this.#finished = true;
  }

  /** Sets `committedAt`, unless the closure must run again. A run without writes needs no validation. */
  async commit(turn: Turn): Promise<void> {
    if (this.#writes.size === 0 && this.#cursor === "") {
      this.committedAt = this.#snapshot.at;
      return;
    }
    const reads: wire.Read[] = [
      ...[...this.#readKeys.values()].map((key) => ({ key })),
      ...[...this.#readRanges.values()].map((bounds) => ({ range: toKeyRange(bounds) })),
    ];
    // The first read has failed or is still pending, and a read set needs a timestamp.
    const [first] = this.#readKeys.values();
    if (first && this.#snapshot.at === 0n) await this.#cover([first]);
    const then = this.#writes.operations();
    const request = { ...wire.TxnRequest.create({ at: this.#snapshot.at, advance: this.#cursor }), then, reads };
    this.committedAt = await turn.commit(request);
  }

  #buffer(write: wire.Operation): void {
    this.#checkActive();
    this.#writes.write(write);
  }

  #checkActive(): void {
    if (this.#finished) throw new NomadError("the transaction is used after its closure has returned");
  }
}

/** Merges sorted rows with buffered writes, which take precedence. */
async function* overlay(
  stored: AsyncIterable<Entry>,
  writes: { key: Buffer; value: Buffer | undefined }[],
  reverse: boolean,
): AsyncGenerator<Entry, void> {
  const order = (a: Buffer, b: Buffer): number => (reverse ? b.compare(a) : a.compare(b));
  const written = new Set(writes.map(({ key }) => mapKey(key)));
  // A stack, with the next entry on top.
  const pending = writes
    .flatMap(({ key, value }) => (value ? [{ key: Buffer.from(key), value }] : []))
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
