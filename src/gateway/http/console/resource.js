// A hook that loads data for a component, cancels outdated requests, and refreshes while the page is live.
import { signal, useEffect, useState } from './vendor/preact.js';
import { ApiError, loginExpired } from './api.js';

const RETRY_MS = 1000;

/** Whether the user has frozen the display. */
export const frozen = signal(false);

/** Increases after each change that the user makes, which reloads every resource on the screen. */
export const revision = signal(0);

/**
 * @template T
 * @typedef {{ data?: T, error?: Error, loading: boolean }} Resource
 */

/**
 * The previous data stays until new data arrives, so that the layout does not jump. After a failure, it stays only if
 * it was loaded for the same inputs. A transient failure is retried.
 * @template T
 * @param {(cancelled: AbortSignal) => Promise<T>} load
 * @param {unknown[]} inputs Everything that `load` depends on, as JSON values.
 * @param {number} [refreshMs]
 * @returns {Resource<T>}
 */
export function useResource(load, inputs, refreshMs) {
  const key = JSON.stringify(inputs);
  const [state, setState] = useState(/** @type {{ key?: string, data?: T, error?: Error }} */ ({}));
  useEffect(() => {
    const controller = new AbortController();
    let timer = 0;
    const isPaused = () => document.hidden || loginExpired.peek() || (refreshMs && frozen.peek());
    const refresh = () => (isPaused() ? (timer = window.setTimeout(refresh, RETRY_MS)) : run());
    async function run() {
      const outcome = await load(controller.signal).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (controller.signal.aborted) return;
      setState((before) => ({ key, data: before.key === key ? before.data : undefined, ...outcome }));
      const mayRecover = 'error' in outcome && outcome.error instanceof ApiError && outcome.error.isTransient;
      if (refreshMs || mayRecover) timer = window.setTimeout(refresh, refreshMs ?? RETRY_MS);
    }
    run();
    return () => {
      controller.abort();
      clearTimeout(timer);
    };
  }, [key, revision.value]);
  const loading = state.key !== key;
  return { data: state.data, error: loading ? undefined : state.error, loading };
}
