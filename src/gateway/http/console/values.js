// Reads and writes single keys. Every write is conditional on the version that the user saw, and can be undone.
import { absent, ApiError, call, get, send } from './api.js';
import { escape, toBase64 } from './bytes.js';
import { timestampToMs } from './format.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {import('./notices.js').Outcome} Outcome */
/** @typedef {{ bytes: Bytes, expiresAtMs: number | null }} Content */
/** @typedef {Content & { size: number, ts: string }} Version `bytes` may be only the start of the value. */

/** How much of a value the page shows. */
export const SHOWN_BYTES = 65_536;
/** Enough for the largest value on a slow connection. */
const TRANSFER_MS = 120_000;

/**
 * Returns null if the key does not exist.
 * @param {Bytes} key
 * @param {{ at?: string | null, whole?: boolean, signal?: AbortSignal }} options
 * @returns {Promise<Version | null>}
 */
export async function read(key, { at, whole, signal }) {
  const headers = whole ? undefined : { Range: `bytes=0-${SHOWN_BYTES - 1}` };
  const query = { key_b64: toBase64(key), at };
  const response = await send('GET', 'kv', { query, headers, signal, timeoutMs: TRANSFER_MS }).catch(absent);
  if (!response) return null;
  const bytes = new Uint8Array(await response.arrayBuffer());
  return {
    // A proxy may have ignored the range.
    bytes: whole ? bytes : bytes.slice(0, SHOWN_BYTES),
    size: Number(response.headers.get('Content-Range')?.split('/')[1] ?? bytes.length),
    ts: response.headers.get('Nomad-Ts') ?? '',
    expiresAtMs: Number(response.headers.get('Nomad-Expires-At-Ms')) || null,
  };
}

/**
 * Writes or deletes a key if its current version is `expected`, and returns the timestamp of the new version.
 * @param {Bytes} key
 * @param {Content | null} content Null deletes the key.
 * @param {string | null} expected Null expects that the key is absent.
 * @returns {Promise<string | null>}
 */
async function write(key, content, expected) {
  /** @type {Record<string, string>} */
  const headers = expected ? { 'If-Match': `"${expected}"` } : { 'If-None-Match': '*' };
  const key_b64 = toBase64(key);
  if (!content) return call('DELETE', 'kv', { query: { key_b64 }, headers }).then(() => null);
  // The browser's clock may differ from the cluster's.
  const ttl_ms = content.expiresAtMs && content.expiresAtMs - timestampToMs((await get('snapshot')).at);
  if (ttl_ms !== null && ttl_ms <= 0) throw new ApiError(0, { error: 'this version has expired; nothing was changed' });
  const options = { query: { key_b64, ttl_ms }, headers, body: content.bytes, timeoutMs: TRANSFER_MS };
  return (await call('PUT', 'kv', options)).ts;
}

/**
 * Replaces the version `expected`, and keeps all of its bytes for the undo.
 * @param {Bytes} key
 * @param {Content | null} content
 * @param {Version | null} expected
 * @param {string} verb What the notice says has happened.
 * @returns {Promise<Outcome>}
 */
export async function replace(key, content, expected, verb) {
  const truncated = expected && expected.bytes.length < expected.size;
  // If this read finds a newer version, the condition of the write fails.
  const before = truncated ? await read(key, { whole: true }) : expected;
  const written = await write(key, content, expected?.ts ?? null);
  const name = escape(key.slice(0, 60)) + (key.length > 60 ? '…' : '');
  const undo = () => write(key, before, written).then(() => ({ text: `Undid the change to ${name}.` }));
  return { text: `${verb} ${name}.`, undo };
}
