// Leases, which keep a lock or a registered key alive. coordination.proto states the rules.
//
// A lease counts from the moment at which its last confirmed request was sent. It is renewed after a third of its TTL,
// and is lost after two thirds. The holder thus has the last third to stop before another client can take its place.

import { setMaxListeners } from "node:events";

import { AlreadyRegisteredError, LeaseLostError } from "./errors.js";
import { type Bytes, toBuffer } from "./keys.js";
import { type CallOptions, checkOptions, positive } from "./options.js";
import type { Retrier } from "./retry.js";

/** The timeouts and the signal apply only until the call returns. */
export interface LeaseOptions extends CallOptions {
  /** How long the lease outlives its process. The default is 15 s, and the minimum is 1 s. */
  ttlMs?: number | undefined;
}

/** What a lease has been granted, and the requests that extend and end it. */
export interface Terms {
  /** Such as "the lock `a`". */
  what: string;
  ttlMs: number;
  /** When the request that has obtained the lease was sent. */
  sentAt: number;
  /** Resolves to whether the lease was still held. */
  renew(options: CallOptions): Promise<boolean>;
  release(options: CallOptions): Promise<unknown>;
}

const DEFAULT_TTL_MS = 15_000;
/** A longer timer would fire at once. */
const SLEEP_MAX_MS = 2 ** 31 - 1;
/** The pause after a renewal was refused. A new context file or an upgraded node can still let the next one succeed. */
const FAILURE_PAUSE_MS = 200;

/** A lock or a registered key. It renews itself, and keeps the process alive, until it is released or lost. */
export class Lease {
  readonly #retrier: Retrier;
  readonly #terms: Terms;
  readonly #ended = new AbortController();
  readonly #onClose = (): void => void this.end("was abandoned, because the client is closed");
  #lostAt: number;
  #released = false;

  /** @internal */
  constructor(retrier: Retrier, terms: Terms) {
    this.#retrier = retrier;
    this.#terms = terms;
    this.#lostAt = terms.sentAt + (2 * terms.ttlMs) / 3;
    setMaxListeners(0, this.#ended.signal);
    retrier.pool.closed.addEventListener("abort", this.#onClose);
    if (retrier.pool.closed.aborted) this.#onClose();
    void this.#keepAlive();
  }

  /** Aborts with a `LeaseLostError` when the lease is lost or released. Pass it to the work that needs the lease. */
  get signal(): AbortSignal {
    // No timer can fire while the process is frozen or its event loop is blocked.
    if (this.#retrier.clock.now() >= this.#lostAt) this.end("was not renewed in time");
    return this.#ended.signal;
  }

  /** Unlocks, resigns or deregisters. Call it after a loss too, once the work has stopped. It is safe to repeat. */
  async release(options: CallOptions = {}): Promise<void> {
    checkOptions("release", options);
    this.end("was released");
    if (this.#released) return;
    await this.#terms.release(options);
    this.#released = true;
  }

  /** Releases the lease at the end of an `await using` block. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.release();
  }

  /**
   * Stops the renewals, and returns the signal's reason.
   *
   * @internal
   */
  protected end(why: string, cause?: unknown): unknown {
    this.#retrier.pool.closed.removeEventListener("abort", this.#onClose);
    const { signal } = this.#ended;
    if (!signal.aborted) this.#ended.abort(new LeaseLostError(`${this.#terms.what} ${why}`, { cause }));
    return signal.reason;
  }

  async #keepAlive(): Promise<void> {
    const { clock } = this.#retrier;
    const { signal } = this.#ended;
    const thirdMs = this.#terms.ttlMs / 3;
    let renewAt = this.#lostAt - thirdMs;
    let failure: unknown;
    for (;;) {
      await clock.sleep(Math.min(Math.max(renewAt - clock.now(), 0), SLEEP_MAX_MS), signal);
      const sentAt = clock.now();
      if (sentAt >= this.#lostAt) this.end("was not renewed in time", failure);
      if (signal.aborted) return;
      try {
        const options = { timeoutMs: this.#lostAt - sentAt, attemptTimeoutMs: thirdMs / 2, signal };
        if (await this.#terms.renew(options)) this.#lostAt = sentAt + 2 * thirdMs;
        else this.end("has expired, or was taken away");
        renewAt = sentAt + thirdMs;
        failure = undefined;
      } catch (error) {
        renewAt = Math.min(clock.now() + FAILURE_PAUSE_MS, this.#lostAt);
        failure = error;
      }
    }
  }
}

export function toLeaseTtl({ ttlMs = DEFAULT_TTL_MS }: LeaseOptions): number {
  return Math.ceil(positive("ttlMs", ttlMs));
}

/** Whether a lease that was granted has to be renewed before the application can use it. */
export function isOld(retrier: Retrier, sentAt: number, ttlMs: number): boolean {
  return retrier.clock.now() - sentAt > ttlMs / 2;
}

export async function register(retrier: Retrier, key: Bytes, value: Bytes, options: LeaseOptions): Promise<Lease> {
  checkOptions("register", options, "ttlMs");
  const ttlMs = toLeaseTtl(options);
  const identity = { key: toBuffer(key), value: toBuffer(value) };
  const request = { ...identity, ttlMs: BigInt(ttlMs), renew: false };
  const what = `the registration of \`${identity.key.toString()}\``;
  const create = async (): Promise<number> => {
    const sentAt = retrier.clock.now();
    if ((await retrier.writeIdempotent("register", request, retrier.deadline(options))).registered) return sentAt;
    throw new AlreadyRegisteredError(`${what} has failed, because the key has another value`, { key: identity.key });
  };
  const sentAt = await create();
  return new Lease(retrier, {
    what,
    ttlMs,
    sentAt: isOld(retrier, sentAt, ttlMs) ? await create() : sentAt,
    renew: async (limits) =>
      (await retrier.read("register", { ...request, renew: true }, retrier.deadline(limits))).registered,
    release: (limits) => retrier.writeIdempotent("deregister", identity, retrier.deadline(limits)),
  });
}
