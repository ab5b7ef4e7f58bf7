// The deadline of a call, and exponential backoff with jitter within it.

import { setTimeout } from "node:timers/promises";

import { type CallOptions, positive, type Settings } from "./options.js";

/** Time and jitter, which tests replace. */
export interface Clock {
  /** Monotonic milliseconds. */
  now(): number;
  /** Returns early if the signal is aborted. */
  sleep(ms: number, signal?: AbortSignal): Promise<void>;
  /** A number in [0, 1). */
  random(): number;
}

export const systemClock: Clock = {
  now: () => performance.now(),
  sleep: (ms, signal) => setTimeout(ms, undefined, { signal }).catch(() => undefined),
  random: Math.random,
};

const BACKOFF_FIRST_MS = 10;
const BACKOFF_MAX_MS = 1000;
/** The longest deadline that a node accepts. */
export const ATTEMPT_MAX_MS = 60_000;
/** A retry with less time than this would probably time out, and turn a definite failure into an unknown outcome. */
const RETRY_MIN_MS = 50;

/** The gateway of a transaction's latest attempt, which its next call prefers. */
export interface Affinity {
  address?: string;
}

export class Deadline {
  /** Set for the calls of a transaction, which share a deadline. */
  affinity: Affinity | undefined;
  readonly signal: AbortSignal | undefined;
  readonly #clock: Clock;
  readonly #timeoutMs: number;
  readonly #attemptTimeoutMs: number;
  readonly #end: number;
  #backoffMs = BACKOFF_FIRST_MS;

  constructor(clock: Clock, settings: Settings, options: CallOptions) {
    this.signal = options.signal;
    this.#clock = clock;
    this.#timeoutMs = positive("timeoutMs", options.timeoutMs ?? settings.timeoutMs);
    this.#attemptTimeoutMs = positive("attemptTimeoutMs", options.attemptTimeoutMs ?? settings.attemptTimeoutMs);
    this.#end = clock.now() + this.#timeoutMs;
  }

  get remainingMs(): number {
    return this.#end - this.#clock.now();
  }

  /** The time limit of an attempt that starts now. */
  get attemptMs(): number {
    return Math.min(this.stepMs, this.remainingMs);
  }

  /** The time limit of a later step of a stream, which does not depend on how long the stream has been open. */
  get stepMs(): number {
    return Math.min(this.#attemptTimeoutMs, this.#timeoutMs, ATTEMPT_MAX_MS);
  }

  /** Waits before a retry, for at least `advisedMs`. Returns false at once if no time would be left for the retry. */
  async backOff(advisedMs = 0): Promise<boolean> {
    const jitteredMs = (this.#backoffMs * (1 + this.#clock.random())) / 2;
    const availableMs = this.remainingMs - RETRY_MIN_MS;
    const delayMs = Math.max(advisedMs, Math.min(jitteredMs, availableMs / 2), BACKOFF_FIRST_MS / 2);
    if (delayMs > availableMs) return false;
    this.#backoffMs = Math.min(this.#backoffMs * 2, BACKOFF_MAX_MS);
    await this.#clock.sleep(delayMs, this.signal);
    this.signal?.throwIfAborted();
    return this.remainingMs > 0;
  }
}
