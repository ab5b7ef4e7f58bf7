// Locks and elections. The nodes keep the queue; the client repeats one idempotent request until it holds the lock.

import { randomBytes } from "node:crypto";
import { hostname } from "node:os";

import { ATTEMPT_MAX_MS } from "./deadline.js";
import type { LockResponse } from "./generated/nomad/v1/coordination.js";
import { type Bytes, toBuffer } from "./keys.js";
import { isOld, Lease, type LeaseOptions, toLeaseTtl } from "./lease.js";
import { type CallOptions, checkOptions } from "./options.js";
import type { Retrier } from "./retry.js";

export interface TryLockOptions extends LeaseOptions {
  /** How long to wait in the queue. The default is 0, which does not join the queue. */
  waitMs?: number | undefined;
  /** What observers see once the caller holds the lock. */
  value?: Bytes | undefined;
}

/** The holder of a lock, or the leader of an election. */
export interface LockHolder {
  id: string;
  /** The holder's fencing token. */
  token: bigint;
  /** The value that the holder has published. */
  value: Buffer;
}

/** The longest interval at which a node repeats the state of an observed lock. */
const REPEAT_INTERVAL_MS = 15_000;
/** How long a failed or aborted call waits for its release before it throws. */
const LEAVE_MS = 1000;

/** One acquisition of a lock. */
export class Lock extends Lease {
  /** The ID under which others see this holder. */
  readonly id: string;
  /** The fencing token, which is higher than that of every earlier acquisition. Send it to other systems. */
  readonly token: bigint;
  /** A condition for `Client.txn` that holds while this acquisition lasts, and never again. */
  readonly condition: { readonly key: Buffer; readonly value: Buffer };
  readonly #contender: Contender;

  /** @internal */
  constructor(retrier: Retrier, contender: Contender, grant: LockResponse) {
    super(retrier, contender);
    this.id = grant.holder;
    this.token = grant.token;
    this.condition = { key: grant.fenceKey, value: grant.fenceValue };
    this.#contender = contender;
  }

  /** Publishes another value without a new election. Throws a `LeaseLostError` if the lock is no longer held. */
  async proclaim(value: Bytes, options: CallOptions = {}): Promise<void> {
    checkOptions("proclaim", options);
    this.signal.throwIfAborted();
    if (!(await this.#contender.proclaim(toBuffer(value), options))) throw this.end("has expired, or was taken away");
  }
}

/** The requests of one acquisition, which all carry its holder ID. */
export class Contender {
  readonly what: string;
  readonly ttlMs: number;
  /** When the last request for the lock was sent. */
  sentAt = 0;
  readonly #retrier: Retrier;
  readonly #identity: { name: Buffer; holder: string };
  readonly #value: Buffer;
  readonly #options: TryLockOptions;
  /** Whether the lock's queue can have an entry of this contender. */
  #mayBeQueued = false;

  constructor(retrier: Retrier, name: Bytes, options: TryLockOptions) {
    const host = hostname()
      .replace(/[^!-~]/g, "")
      .slice(0, 64);
    this.#identity = { name: toBuffer(name), holder: `${host}:${process.pid} ${randomBytes(12).toString("hex")}` };
    this.what = `the lock \`${this.#identity.name.toString()}\``;
    this.ttlMs = toLeaseTtl(options);
    this.#retrier = retrier;
    this.#value = toBuffer(options.value ?? "");
    this.#options = options;
  }

  /** Returns `undefined` if the wait has ended without the lock. A call without a lock leaves the queue. */
  async acquire(): Promise<Lock | undefined> {
    const { signal, waitMs = 0, timeoutMs, attemptTimeoutMs } = this.#options;
    if (typeof waitMs !== "number" || !(waitMs >= 0))
      throw new RangeError(`waitMs must be at least 0, but is ${waitMs}`);
    const leave = async (limitMs = timeoutMs): Promise<void> => {
      // If the release fails, the entry expires.
      if (this.#mayBeQueued) await this.release({ timeoutMs: limitMs, attemptTimeoutMs }).catch(() => undefined);
    };
    const waiting = this.#wait(this.#retrier.clock.now() + waitMs);
    try {
      const grant = await unlessAborted(waiting, signal);
      if (grant) return new Lock(this.#retrier, this, grant);
    } catch (error) {
      // The first release can overtake a request that is still in progress, so another one follows that request.
      const first = leave(LEAVE_MS);
      void Promise.allSettled([first, waiting]).then(() => leave());
      await first;
      throw error;
    }
    await leave();
    return undefined;
  }

  async renew(options: CallOptions): Promise<boolean> {
    const request = { ...this.#identity, ttlMs: BigInt(this.ttlMs) };
    return (await this.#retrier.read("renewLock", request, this.#retrier.deadline(options))).held;
  }

  async proclaim(value: Buffer, options: CallOptions): Promise<boolean> {
    const request = { ...this.#identity, ttlMs: BigInt(this.ttlMs), value };
    return (await this.#retrier.writeIdempotent("renewLock", request, this.#retrier.deadline(options))).held;
  }

  release(options: CallOptions): Promise<unknown> {
    return this.#retrier.writeIdempotent("releaseLock", this.#identity, this.#retrier.deadline(options));
  }

  async #wait(until: number): Promise<LockResponse | undefined> {
    for (let confirming = false; ;) {
      const response = await this.#step(until);
      if (response.held && (confirming || !isOld(this.#retrier, this.sentAt, this.ttlMs))) return response;
      if (!response.held && this.#retrier.clock.now() >= until) return undefined;
      confirming = response.held;
    }
  }

  /** The signal only prevents further attempts. After a cancelled attempt, no release would be certain to come last. */
  async #step(until: number): Promise<LockResponse> {
    const { clock } = this.#retrier;
    const waitMs = () => Math.ceil(Math.min(Math.max(until - clock.now(), 0), this.ttlMs / 3, ATTEMPT_MAX_MS / 2));
    // A node waits for at most half of an attempt's deadline.
    const limits = this.#retrier.deadline(this.#options);
    const deadline = this.#retrier.deadline({
      timeoutMs: limits.remainingMs + waitMs(),
      attemptTimeoutMs: Math.max(limits.stepMs, 2 * waitMs()),
    });
    let isSingleTry = !this.#mayBeQueued && waitMs() === 0;
    let attempts = 0;
    const request = () => {
      this.#options.signal?.throwIfAborted();
      isSingleTry &&= ++attempts === 1;
      this.#mayBeQueued = true;
      this.sentAt = clock.now();
      return { ...this.#identity, ttlMs: BigInt(this.ttlMs), waitMs: BigInt(waitMs()), value: this.#value };
    };
    const response = await this.#retrier.read("acquireLock", request, deadline);
    if (isSingleTry && !response.held) this.#mayBeQueued = false;
    return response;
  }
}

export function toHolder({ held, holder, token, value }: LockResponse): LockHolder | undefined {
  return held ? { id: holder, token, value } : undefined;
}

export async function* observe(
  retrier: Retrier,
  name: Buffer,
  options: CallOptions,
): AsyncGenerator<LockHolder | undefined, void> {
  const plan = { request: () => ({ name }), quietMs: REPEAT_INTERVAL_MS, endless: true };
  let last: string | undefined;
  for await (const response of retrier.stream("observeLock", plan, options)) {
    options.signal?.throwIfAborted();
    const holder = toHolder(response);
    const state = holder ? [holder.token, holder.value.toString("hex"), holder.id].join() : "";
    if (state !== last) yield holder;
    last = state;
  }
}

/** Rejects as soon as the signal is aborted, while the work continues. */
function unlessAborted<T>(work: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = (): void => reject(signal?.reason as Error);
    signal?.addEventListener("abort", abort);
    void work.then(resolve, reject).finally(() => signal?.removeEventListener("abort", abort));
  });
}
