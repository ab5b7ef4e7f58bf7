// Bulk writes in bounded groups, with backpressure.
//
// Groups start in order, and a group waits for every earlier group with which it shares a key. No group starts after one
// has failed, so a write whose outcome is unknown cannot overtake a later write of the batch.

import { type Expiry, toOperation } from "./data.js";
import { UnknownOutcomeError } from "./errors.js";
import type * as wire from "./generated/nomad/v1/kv.js";
import { type Bytes, mapKey } from "./keys.js";
import { type CallOptions, positive } from "./options.js";
import { checkProperties } from "./properties.js";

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

/**
 * Writes many keys, in order per key. Await each write for backpressure, and await `flush` at the end.
 *
 * A batch is not atomic. If a group fails, every later call throws that group's error, and other groups may have been
 * applied. If a group has several writes to one key, only the last is sent.
 */
export class Batch {
  readonly #send: (operations: wire.Operation[]) => Promise<unknown>;
  readonly #groupSize: number;
  readonly #groupBytes: number;
  readonly #concurrency: number;
  readonly #inFlight = new Map<Group, Promise<void>>();
  #group: Group = new Map();
  #bytes = 0;
  /** Resolves when all full groups have started. */
  #started = Promise.resolve();
  #failed: { error: unknown } | undefined;

  /** @internal */
  constructor(send: (operations: wire.Operation[]) => Promise<unknown>, options: BatchOptions) {
    this.#send = send;
    this.#groupSize = positive("groupSize", options.groupSize ?? 500);
    this.#groupBytes = positive("groupBytes", options.groupBytes ?? 1024 * 1024);
    this.#concurrency = positive("concurrency", options.concurrency ?? 4);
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

  /** Resolves when all earlier writes have been applied. The batch can then be used again. */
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
      await this.#send([...group.values()]);
    } catch (error) {
      // An unknown outcome takes precedence, because that write can still be applied later.
      if (!this.#failed || error instanceof UnknownOutcomeError) this.#failed = { error };
    }
  }

  /** Waits for the groups in flight first, so that the batch writes nothing after it has reported a failure. */
  async #throwIfFailed(): Promise<void> {
    if (!this.#failed) return;
    await Promise.all(this.#inFlight.values());
    throw this.#failed.error;
  }
}
