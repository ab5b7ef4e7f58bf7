// The snapshot of one run of a transaction. It is taken before the closure starts, because `tx.at` is synchronous. While a
// shard is unavailable, the first read chooses the timestamp instead, and later reads extend it if it is partial.

import { toKeyRange } from "./data.js";
import type { Deadline } from "./deadline.js";
import { ConflictError, UnavailableError } from "./errors.js";
import { type GetResponse, SnapshotRequest, SnapshotResponse } from "./generated/nomad/v1/kv.js";
import { type Bounds, mapKey } from "./keys.js";
import type { Retrier } from "./retry.js";
import type { Turn } from "./turn.js";

/** After this many restarts, a transaction begins with a snapshot of all shards, which never restarts. */
const RESTARTS_MAX = 8;
/** How long a transaction waits for all shards before its closure starts without a snapshot. */
const EAGER_MAX_MS = 2000;
/** A partial snapshot with more reads restarts instead of advancing, and the next run names only so many. */
const NAMED_MAX = 1000;
/** More earlier reads are sent only if the timestamp of a partial snapshot must advance. */
const NAMED_AT_ONCE_MAX = 16;

/** One read. `limit` is the number of rows, negative for a reverse scan. By default, it reads all rows. */
interface Reading extends Bounds {
  limit?: number;
}

/** A timestamp that is fresh for some reads, and the result of a get if the snapshot request has included it. */
export interface Coverage {
  at: bigint;
  got?: GetResponse | undefined;
}

const nameOf = ({ start, end, limit = 0 }: Reading): string =>
  `${limit} ${start.length} ${mapKey(start)}${mapKey(end)}`;

/** What a client has learned from its earlier transactions. */
export interface SnapshotHints {
  /** The latest first read. The next snapshot prepares its shard, which saves a round trip if that shard is read again. */
  firstRead?: Bounds | undefined;
  /** Set from the failure of a snapshot of all shards until the next success, so that other transactions do not wait. */
  isDegraded?: boolean;
}

export class TransactionSnapshot {
  at = 0n;
  mustRestart = false;
  readonly #retrier: Retrier;
  readonly #deadline: Deadline;
  readonly #turn: Turn;
  /** A partial snapshot is fresh only for these keys. After a restart, the first read names them all. */
  readonly #named: Map<string, Reading>;
  #partial = false;
  #hasRead = false;
  #restarts: number;
  #queue: Promise<unknown> = Promise.resolve();

  constructor(retrier: Retrier, deadline: Deadline, turn: Turn, previous?: TransactionSnapshot) {
    this.#retrier = retrier;
    this.#deadline = deadline;
    this.#turn = turn;
    this.#restarts = previous ? previous.#restarts : 0;
    this.#named = new Map(previous && this.#restarts > 0 ? [...previous.#named].slice(0, NAMED_MAX) : []);
  }

  async begin(): Promise<void> {
    if (this.#restarts >= RESTARTS_MAX || (this.#turn.mustAsk && this.#turn.usesTimestamp)) {
      await this.#request({});
      return;
    }
    // The first read knows which key to queue for.
    if (this.#turn.mustAsk) return;
    const hints = this.#retrier.snapshotHints;
    const { remainingMs, stepMs: attemptTimeoutMs, signal, affinity } = this.#deadline;
    if (remainingMs <= 0) throw new UnavailableError("the timeout passed before the transaction could begin");
    if (hints.isDegraded) return;
    const timeoutMs = Math.min(EAGER_MAX_MS, remainingMs / 3);
    const eager = this.#retrier.deadline({ timeoutMs, attemptTimeoutMs, signal });
    eager.affinity = affinity;
    if (hints.firstRead) {
      // The key of another transaction, which may be invalid, must not make this one fail.
      await this.#request({ reading: [toKeyRange(hints.firstRead)] }, eager).catch(() => (hints.firstRead = undefined));
      if (this.at !== 0n && !this.#partial) return;
      this.at = 0n;
    }
    try {
      await this.#request({}, eager);
    } catch (error) {
      // Other failures, such as a rate limit, get the whole timeout.
      if (!(error instanceof UnavailableError)) {
        await this.#request({});
        return;
      }
      hints.isDegraded = true;
      this.#deadline.affinity = {};
    }
  }

  /** Restarts the transaction unless its timestamp is final, and fresh for all keys. */
  requireComplete(): void {
    this.#turn.usesTimestamp = true;
    if (this.at === 0n || this.#partial) throw this.#restart(RESTARTS_MAX);
  }

  /** Makes the snapshot fresh for these reads. A request for that also reads the key `get`. Concurrent calls take turns. */
  cover(reads: Reading[], get?: Buffer): Promise<Coverage> {
    const covered = this.#queue.then(() => this.#cover(reads, get));
    this.#queue = covered.catch(() => undefined);
    return covered;
  }

  async #cover(reads: Reading[], get: Buffer | undefined): Promise<Coverage> {
    if (this.mustRestart) throw this.#restart(0);
    if (!this.#hasRead && reads[0]) this.#recordFirstRead(reads[0]);
    const extend = this.at;
    if (extend !== 0n && !this.#partial) return { at: extend };
    const added = reads.filter((read) => !this.#named.has(nameOf(read)));
    let response: SnapshotResponse | undefined;
    if (extend === 0n)
      response = await this.#request({ reading: [...reads, ...this.#named.values()].map(toKeyRange), get });
    else if (added.length > 0) response = this.#adopt(await this.#extend(added, get));
    for (const read of added) this.#named.set(nameOf(read), read);
    if (extend !== 0n && !this.#partial) throw this.#restart(1);
    return { at: this.at, got: response?.got };
  }

  /** Makes a partial snapshot fresh for further reads. The response is not partial if that is impossible. */
  async #extend(added: Reading[], get: Buffer | undefined): Promise<SnapshotResponse> {
    const send = (earlier: Reading[]) => {
      const limits = [...added, ...earlier].map(({ limit = 0 }) => BigInt(limit));
      const fields = { extend: this.at, reading: added.map(toKeyRange), earlier: earlier.map(toKeyRange), limits, get };
      return this.#retrier.read("snapshot", SnapshotRequest.create(fields), this.#deadline);
    };
    if (this.#named.size > NAMED_AT_ONCE_MAX) {
      const response = await send([]);
      if (response.at === this.at) return response;
    }
    return this.#named.size > NAMED_MAX ? SnapshotResponse.create() : send([...this.#named.values()]);
  }

  #recordFirstRead(bounds: Bounds): void {
    const hints = this.#retrier.snapshotHints;
    // The gateway of the snapshot may not lead this key.
    if (!hints.firstRead?.start.equals(bounds.start)) this.#deadline.affinity = {};
    hints.firstRead = bounds;
    this.#hasRead = true;
  }

  async #request(fields: Partial<SnapshotRequest>, deadline = this.#deadline): Promise<SnapshotResponse> {
    return this.#adopt(await this.#turn.snapshot(fields, deadline));
  }

  #adopt(response: SnapshotResponse): SnapshotResponse {
    const { at, partial } = response;
    if (at !== 0n) this.#retrier.pool.observe(at);
    if (at !== 0n && !partial) this.#retrier.snapshotHints.isDegraded = false;
    this.at = at;
    this.#partial = partial;
    return response;
  }

  #restart(count: number): ConflictError {
    this.mustRestart = true;
    this.#restarts += count;
    return new ConflictError("the transaction needs a new snapshot, so its closure runs again");
  }
}
