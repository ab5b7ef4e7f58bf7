// Events for metrics, traces and logs.

import type { Method } from "./rpc.js";

export type { Method };

/** An RPC has ended, after all its retries. A stream ends with its iteration. */
export interface CallEvent {
  method: Method;
  attempts: number;
  durationMs: number;
  ok: boolean;
  /** What the call threw, unless `ok`. */
  error?: unknown;
}

/** One request to one gateway has ended. Calls that have shared a stream each report their own attempt. */
export interface AttemptEvent {
  method: Method;
  /** The gateway's address, as `HOST:PORT`. */
  gateway: string;
  durationMs: number;
  ok: boolean;
  /** Unless `ok`: the node's error code, or else `transport`, `timeout` or `client`. */
  code?: string;
  /** Unless `ok`: a description for logs. */
  message?: string;
}

/** A gateway's circuit breaker has opened or closed. */
export interface BreakerEvent {
  gateway: string;
  open: boolean;
}

/** Synchronous callbacks. An exception in a hook becomes a process warning, and does not affect the call. */
export interface Hooks {
  onCall?(event: CallEvent): void;
  onAttempt?(event: AttemptEvent): void;
  onBreaker?(event: BreakerEvent): void;
}

/** Combines hooks. Their exceptions are contained, because they would make a committed write look failed. */
export function combineHooks(all: readonly Hooks[]): Required<Hooks> {
  const notify = (deliver: (hooks: Hooks) => void): void => {
    for (const hooks of all) {
      try {
        deliver(hooks);
      } catch (error) {
        process.emitWarning(`a NodeNomad hook failed: ${String(error)}`);
      }
    }
  };
  return {
    onCall: (event) => notify((hooks) => hooks.onCall?.(event)),
    onAttempt: (event) => notify((hooks) => hooks.onAttempt?.(event)),
    onBreaker: (event) => notify((hooks) => hooks.onBreaker?.(event)),
  };
}
