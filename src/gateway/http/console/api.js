// Requests to the REST API. URLs are relative, so the console works under a proxy's path prefix.
import { signal } from './vendor/preact.js';

/**
 * @typedef {object} Options
 * @property {Record<string, string | number | boolean | null | undefined>} [query] Null values are left out.
 * @property {unknown} [json] A body to send as JSON.
 * @property {BodyInit} [body]
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 * @property {number} [timeoutMs]
 */

/** Longer than the server's default timeout, so that its more exact error arrives first. */
const TIMEOUT_MS = 15_000;

/** Enough for the largest value on a slow connection. */
export const TRANSFER_MS = 120_000;

/** The options of a request that may read or delete every key of a prefix. They ask for the server's longest timeout. */
export const LONG_REQUEST = { headers: { 'Nomad-Timeout-Ms': '60000' }, timeoutMs: 65_000 };

/** Whether a request has found that the login is no longer valid. */
export const loginExpired = signal(false);

/** Counts the requests that were denied, each of which can mean that the user's permissions have changed. */
export const denials = signal(0);

/** A failed request, in the three parts that the CLI prints. */
export class ApiError extends Error {
  /**
   * @param {number} status 0 if no response arrived.
   * @param {{ error: string, because?: string[], examples?: string[], try?: string, code?: string,
   *   outcome?: string, request_id?: string }} problem
   */
  constructor(status, problem) {
    super(problem.error);
    this.status = status;
    this.because = [...(problem.because ?? []), ...(problem.examples ?? [])];
    this.hint = problem.try;
    this.code = problem.code;
    this.outcomeUnknown = problem.outcome === 'unknown';
    this.requestId = problem.request_id;
    /** Whether the same request can succeed a moment later. */
    this.isTransient = [0, 429, 502, 503, 504].includes(status);
  }
}

/**
 * @param {string} path
 * @param {Options['query']} query
 */
export function url(path, query = {}) {
  const given = Object.entries(query).flatMap(([name, value]) => (value == null ? [] : [[name, String(value)]]));
  return `v1/${path}${given.length ? `?${new URLSearchParams(given)}` : ''}`;
}

/**
 * Sends a request, and throws an `ApiError` unless it succeeds. No request is retried.
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 */
export async function send(method, path, options = {}) {
  const { query, json, body, headers, signal: cancelled, timeoutMs = TIMEOUT_MS } = options;
  // Without the server's own error object, nothing proves that a write was not applied.
  const outcome = method === 'GET' || query?.dry_run ? 'nothing_changed' : 'unknown';
  const timeout = AbortSignal.timeout(timeoutMs);
  const response = await fetch(url(path, query), {
    method,
    body: json === undefined ? body : JSON.stringify(json),
    headers: json === undefined ? headers : { 'Content-Type': 'application/json', ...headers },
    cache: 'no-store',
    signal: cancelled ? AbortSignal.any([cancelled, timeout]) : timeout,
  }).catch(() => {
    const because = [timeout.aborted ? 'the request timed out' : 'the connection failed'];
    throw new ApiError(0, { error: 'the node did not respond', because, outcome });
  });
  if (response.ok) return response;
  if (response.status === 401 && path !== 'session') loginExpired.value = true;
  if (response.status === 403) denials.value++;
  const problem = await response.json().catch(() => null);
  const foreign = { error: `the request failed with HTTP status ${response.status}`, outcome };
  throw new ApiError(response.status, typeof problem?.error === 'string' ? problem : foreign);
}

/**
 * Sends a request, and returns its JSON response.
 * @param {string} method
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function call(method, path, options) {
  const text = await (await send(method, path, options)).text();
  return text ? JSON.parse(text) : null;
}

/**
 * @param {string} path
 * @param {Options['query']} [query]
 * @param {AbortSignal} [cancelled]
 */
export const get = (path, query, cancelled) => call('GET', path, { query, signal: cancelled });

/**
 * @param {string} path
 * @param {unknown} json
 */
export const post = (path, json = {}) => call('POST', path, { json });

/**
 * The consequences of an action that the user might not expect. The browser joins several with commas.
 * @param {Response} response
 */
export const warningsOf = (response) => response.headers.get('Nomad-Warning') ?? undefined;

/**
 * Turns a 404 into null. Pass it to `catch`.
 * @param {unknown} error
 */
export function absent(error) {
  if (error instanceof ApiError && error.status === 404) return null;
  throw error;
}
