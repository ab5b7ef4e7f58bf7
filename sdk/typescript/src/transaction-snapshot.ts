// The snapshot of one run of a transaction. The first read chooses its timestamp, and later reads extend it if it is partial.

import { toKeyRange } from "./data.js";
import type { Deadline } from "./deadline.js";
import { ConflictError } from "./errors.js";
import { SnapshotRequest } from "./generated/nomad/v1/kv.js";
import type { Bounds } from "./keys.js";
import type { Retrier } from "./retry.js";

/** After this many restarts, a transaction begins with a snapshot of all shards, which never restarts. */
const RESTARTS_MAX = 8;

export class TransactionSnapshot {
  at = 0n;
  mustRestart = false;
  readonly #retrier: Retrier;
  readonly #deadline: Deadline;
  /** A partial snapshot is fresh only for these keys. After a restart, the first read names them all. */
  readonly #named: Bounds[];
  #partial = false;
  #restarts: number;
  #queue: Promise<unknown> = Promise.resolve();

  constructor(retrier: Retrier, deadline: Deadline, previous?: TransactionSnapshot) {
    this.#retrier = retrier;
    this.#deadline = deadline;
    this.#restarts = previous ? previous.#restarts : 0;
    this.#named = previous && this.#restarts > 0 ? [...previous.#named] : [];
  }

  async begin(): Promise<void> {
    if (this.#restarts >= RESTARTS_MAX) await this.#request({});
  }

  /** Restarts the transaction unless its timestamp is final, and fresh for all keys. */
  requireComplete(): void {
    if (this.at === 0n || this.#partial) throw this.#restart(RESTARTS_MAX);
  }

  /** Returns a timestamp that is fresh for these keys. Concurrent calls take turns. */
  cover(bounds: Bounds): Promise<bigint> {
    const covered = this.#queue.then(() => this.#cover(bounds));
    this.#queue = covered.catch(() => undefined);
    return covered;
  }

  async #cover(bounds: Bounds): Promise<bigint> {
    if (this.mustRestart) throw this.#restart(0);
    const extend = this.at;
    const isSame = ({ start, end }: Bounds) => start.equals(bounds.start) && end.equals(bounds.end);
    if (extend !== 0n && (!this.#partial || this.#named.some(isSame))) return extend;
    const reading = [toKeyRange(bounds)];
    const earlier = this.#named.map(toKeyRange);
    await this.#request(extend === 0n ? { reading: [...reading, ...earlier] } : { reading, extend, earlier });
    this.#named.push(bounds);
    if (extend !== 0n && !this.#partial) throw this.#restart(1);
    return this.at;
  }

  async #request(fields: Partial<SnapshotRequest>): Promise<void> {
    const { at, partial } = await this.#retrier.read("snapshot", SnapshotRequest.create(fields), this.#deadline);
    if (at !== 0n) this.#retrier.pool.observe(at);
    this.at = at;
    this.#partial = partial;
  }

  #restart(count: number): ConflictError {
    this.mustRestart = true;
    this.#restarts += count;
    return new ConflictError("the transaction needs a new snapshot, so its closure runs again");
  }
}
