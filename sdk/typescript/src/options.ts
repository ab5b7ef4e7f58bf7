// The options of a client and of a single call, with their defaults.

import type { Hooks } from "./hooks.js";
import { checkProperties } from "./properties.js";

/** Time limits, which a client sets for all calls and a call can override. */
export interface Timeouts {
  /**
   * The limit for a whole call, including its retries. For a stream or a wait for a lock, it limits each attempt to
   * connect or resume. The default is 10 s, and `Infinity` retries forever.
   */
  timeoutMs?: number | undefined;
  /**
   * How long to wait for one gateway before trying another. The default is 5 s, and the maximum is 60 s. A call leaves
   * a gateway sooner if the gateway does not answer a liveness probe.
   */
  attemptTimeoutMs?: number | undefined;
}

export interface CallOptions extends Timeouts {
  /**
   * Ends the call, which then throws the signal's reason. If a write may already have been applied, the call throws an
   * `UnknownOutcomeError` instead.
   */
  signal?: AbortSignal | undefined;
}

export interface ClientOptions extends Timeouts {
  /** Whether to use all nodes of the cluster (the default), or only the gateways that the context lists. */
  discovery?: boolean | undefined;
  /** The number of consecutive transport failures after which a gateway is skipped. The default is 3. */
  breakerThreshold?: number | undefined;
  /** How long a gateway is skipped before it is probed. The default is 2 s. */
  breakerCooldownMs?: number | undefined;
  /** Whether to compress large requests. On a fast network, that makes them slower. The default is false. */
  gzip?: boolean | undefined;
  /** Whether small calls share one lasting stream per gateway. The default is true. */
  multiplexing?: boolean | undefined;
  hooks?: Hooks | readonly Hooks[] | undefined;
}

/** The options of a client, with defaults filled in. */
export interface Settings {
  timeoutMs: number;
  attemptTimeoutMs: number;
  discovery: boolean;
  breakerThreshold: number;
  breakerCooldownMs: number;
}

/** Throws a `TypeError` unless the options have only the properties of every call, and those in `own`. */
export function checkOptions<T extends CallOptions>(method: string, options: T, ...own: (keyof T)[]): void {
  checkProperties(`the options of ${method}`, options, [...own, "timeoutMs", "attemptTimeoutMs", "signal"]);
}

export function toSettings(options: ClientOptions): Settings {
  return {
    timeoutMs: positive("timeoutMs", options.timeoutMs ?? 10_000),
    attemptTimeoutMs: positive("attemptTimeoutMs", options.attemptTimeoutMs ?? 5000),
    discovery: options.discovery ?? true,
    breakerThreshold: positive("breakerThreshold", options.breakerThreshold ?? 3),
    breakerCooldownMs: positive("breakerCooldownMs", options.breakerCooldownMs ?? 2000),
  };
}

export function positive(name: string, value: number): number {
  if (typeof value === "number" && value > 0) return value;
  throw new RangeError(`${name} must be a number above 0, but is ${value}`);
}
