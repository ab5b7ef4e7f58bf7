// Liveness probes, which end the attempts at a frozen or unreachable gateway before their timeout.
//
// A shorter attempt timeout would repeat the requests of a node that is merely slow. Instead, a gateway that has
// attempts pending and has stopped responding gets a gRPC health check on the same connection. A node answers that
// without a quorum, and outside the user's rate limit. The gateway is silent if the probe stays unanswered while another
// gateway answers a later one, which rules out a pause of the client or of its network.
//
// Only attempts that can be repeated are abandoned, and only one per call. A wrong verdict thus costs one attempt.

import { setTimeout } from "node:timers/promises";

/**
 * A verdict takes at most two intervals and one limit. That is less than the 1.5 s after which the cluster replaces a
 * silent leader.
 */
const INTERVAL_MS = 200;
const SILENCE_LIMIT_MS = 1000;

/** Resolves to whether a health check has succeeded before the signal was aborted. */
export type Ping = (signal: AbortSignal) => Promise<boolean>;

/** The monitor of one gateway. */
export class Liveness {
  readonly #ping: Ping;
  readonly #pingOther: Ping;
  readonly #pending = new Set<() => void>();
  #responses = 0;
  #monitoring = false;
  #silent = false;

  constructor(ping: Ping, pingOther: Ping) {
    this.#ping = ping;
    this.#pingOther = pingOther;
  }

  /** Whether the gateway has been found silent, and has not responded since. */
  get silent(): boolean {
    return this.#silent;
  }

  recordResponse(): void {
    this.#responses += 1;
    this.#silent = false;
  }

  /** Lets the monitor `abandon` an attempt, until the returned function is called. */
  track(abandon: () => void): () => void {
    this.#pending.add(abandon);
    if (!this.#monitoring) void this.#monitor();
    return () => this.#pending.delete(abandon);
  }

  /** Runs until it finds no attempt pending. Its timers do not keep the process alive. */
  async #monitor(): Promise<void> {
    this.#monitoring = true;
    for (;;) {
      const responses = this.#responses;
      await setTimeout(INTERVAL_MS, undefined, { ref: false });
      if (this.#pending.size === 0) break;
      if (this.#responses === responses && (await this.#missesProbe()) && this.#responses === responses) {
        this.#silent = true;
        for (const abandon of this.#pending) abandon();
      }
    }
    this.#monitoring = false;
  }

  async #missesProbe(): Promise<boolean> {
    const controller = new AbortController();
    const ended = this.#ping(controller.signal).then(() => false);
    try {
      if (!(await Promise.race([ended, setTimeout(SILENCE_LIMIT_MS, true, { ref: false })]))) return false;
      return await Promise.race([ended, this.#pingOther(AbortSignal.timeout(SILENCE_LIMIT_MS))]);
    } finally {
      controller.abort();
    }
  }
}
