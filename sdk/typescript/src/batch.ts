// Bulk writes in bounded groups, with backpressure.
//
// Groups start in order, and a group waits for every earlier group with which it shares a key. No group starts after one
// has failed, so a write whose outcome is unknown cannot overtake a later write of the batch.
//
// A group is sent as a transaction, whose ID makes a retry safe after a lost response. Transactions cannot write memory
// keys or keys with `writes=available`. Once one is refused, the batch uses `Kv.Batch`, which has no ID.

import { status as Status } from "@grpc/grpc-js";

import { type Expiry, toOperation } from "./data.js";
import { IncompleteBatchError, NomadError, UnknownOutcomeError } from "./errors.js";
import { NodeFailure, publicError, unknownOutcome } from "./failure.js";
import * as wire from "./generated/nomad/v1/kv.js";
import { type Bytes, mapKey } from "./keys.js";
import { type CallOptions, positive } from "./options.js";
import { checkProperties } from "./properties.js";
import type { Retrier } from "./retry.js";

/** The timeouts apply to each group. */
export interface BatchOptions extends CallOptions {
  /** The maximum number of writes in a group. The default is 500. */
  groupSize?: number | undefined;
  /** The maximum size of a group's keys and values. A larger write gets its own group. The default is 1 MiB. */
  groupBytes?: number | undefined;
  /** The maximum number of groups in flight. The default is 4. */
  concurrency?: number | undefined;
}

type Group = Map<string, wire.Operation>;

/** Writes a group, and reports each write that has succeeded, even if it then throws. */
type Send = (operations: wire.Operation[], onWritten: (count: number, accepted: boolean) => void) => Promise<unknown>;

/** The maximum number of operations in one call of `Kv.Batch`. */
const OPERATIONS_MAX = 4096;
/** The error inside a response has no gRPC status. These are the statuses that select a class of errors. */
const STATUSES: Partial<Record<string, Status>> = {
  unauthenticated: Status.UNAUTHENTICATED,
  forbidden: Status.PERMISSION_DENIED,
  unavailable: Status.UNAVAILABLE,
  overloaded: Status.UNAVAILABLE,
};

/**
 * Writes many keys, in order per key. Await each write for backpressure, and await `flush` at the end.
 *
 * A batch is not atomic. If a group fails, every later call throws that group's error, or an `IncompleteBatchError` if
 * the batch has applied any write. If a group has several writes to one key, only the last is sent.
 */
export class Batch {
  readonly #send: Send;
  readonly #groupSize: number;
  readonly #groupBytes: number;
  readonly #concurrency: number;
  readonly #inFlight = new Map<Group, Promise<void>>();
  #group: Group = new Map();
  #bytes = 0;
  /** Resolves when all full groups have started. */
  #started = Promise.resolve();
  #written = 0;
  #accepted = 0;
  #failed: { error: unknown } | undefined;

  /** @internal */
  constructor(send: Send, options: BatchOptions) {
    this.#send = send;
    this.#groupSize = positive("groupSize", options.groupSize ?? 500);
    this.#groupBytes = positive("groupBytes", options.groupBytes ?? 1024 * 1024);
    this.#concurrency = positive("concurrency", options.concurrency ?? 4);
  }

  /** The number of writes so far that were only accepted, under a prefix with `writes=available`. */
  get accepted(): number {
    return this.#accepted;
  }

  /** Adds a write. The promise resolves when the batch can accept more, which can be before the write is applied. */
  async put(key: Bytes, value: Bytes, options: Expiry = {}): Promise<void> {
    checkProperties("the options of put in a batch", options, ["ttlMs"]);
    await this.#add(toOperation({ op: "put", key, value, ttlMs: options.ttlMs }));
  }

  /** Adds a deletion, like {@link put}. */
  async delete(key: Bytes): Promise<void> {
    await this.#add(toOperation({ op: "delete", key }));
  }

  /** Resolves when all earlier writes have been applied or accepted. The batch can then be used again. */
  async flush(): Promise<void> {
    this.#submit();
    await this.#started;
    await Promise.all(this.#inFlight.values());
    await this.#throwIfFailed();
  }

  async #add(write: wire.Operation): Promise<void> {
    if (!this.#failed) {
      const bytes = write.key.length + (write.put?.value.length ?? 0);
      if (this.#bytes + bytes > this.#groupBytes) this.#submit();
      this.#group.set(mapKey(write.key), write);
      this.#bytes += bytes;
      if (this.#group.size >= this.#groupSize || this.#bytes >= this.#groupBytes) this.#submit();
      await this.#started;
    }
    await this.#throwIfFailed();
  }

  #submit(): void {
    const group = this.#group;
    if (group.size === 0) return;
    this.#group = new Map();
    this.#bytes = 0;
    this.#started = this.#started.then(async () => {
      while (this.#mustWait(group)) await Promise.race(this.#inFlight.values());
      if (this.#failed) return;
      const sent = this.#write(group).finally(() => this.#inFlight.delete(group));
      this.#inFlight.set(group, sent);
    });
  }

  #mustWait(group: Group): boolean {
    if (this.#inFlight.size >= this.#concurrency) return true;
    const keys = [...group.keys()];
    return [...this.#inFlight.keys()].some((earlier) => keys.some((key) => earlier.has(key)));
  }

  async #write(group: Group): Promise<void> {
    try {
      await this.#send([...group.values()], (count, accepted) => {
        this.#written += count;
        if (accepted) this.#accepted += count;
      });
    } catch (error) {
      // An unknown outcome takes precedence, because that write can still be applied later.
      if (!this.#failed || error instanceof UnknownOutcomeError) this.#failed = { error };
    }
  }

  /** Waits for the groups in flight first, so that the batch writes nothing after it has reported a failure. */
  async #throwIfFailed(): Promise<void> {
    if (!this.#failed) return;
    await Promise.all(this.#inFlight.values());
    throw this.#written > 0 ? new IncompleteBatchError(this.#written, this.#failed.error) : this.#failed.error;
  }
}

/** Returns the function that sends the groups of one batch. */
export function groupSender(retrier: Retrier, options: CallOptions): Send {
  let usesTransactions = true;
  return async (then, onWritten) => {
    const deadline = retrier.deadline(options);
    if (usesTransactions) {
      try {
        await retrier.write("txn", wire.TxnRequest.create({ then }), deadline);
        onWritten(then.length, false);
        return;
      } catch (error) {
        // A node has no common reason for the classes that transactions cannot write.
        if (!(error instanceof NomadError) || error.code !== "invalid" || error.schema !== undefined) throw error;
        if (error.outcome === "unknown") throw error;
      }
    }
    for (let pending = then; pending.length > 0;) {
      const operations = pending.slice(0, OPERATIONS_MAX);
      const { results, error } = await retrier.writeOnce("batch", { operations }, deadline);
      usesTransactions = false;
      const inState = (state: wire.BatchState) => operations.filter((_, index) => results[index]?.state === state);
      const committed = inState(wire.BatchState.BATCH_STATE_COMMITTED).length;
      const accepted = inState(wire.BatchState.BATCH_STATE_ACCEPTED).length;
      const unwritten = inState(wire.BatchState.BATCH_STATE_NOT_WRITTEN);
      onWritten(committed, false);
      onWritten(accepted, true);
      const failure = error && new NodeFailure(STATUSES[error.code] ?? Status.UNKNOWN, error);
      if (committed + accepted + unwritten.length < operations.length) {
        throw unknownOutcome(failure ?? "the node has reported an unknown state", failure);
      }
      if (failure && !(error.retryable && (await deadline.backOff(Number(error.retryAfterMs))))) {
        throw publicError(failure);
      }
      pending = [...unwritten, ...pending.slice(OPERATIONS_MAX)];
    }
  };
}
