// Reads and writes single keys. No read renews a key. A write applies only to the version that the user saw, and that of
// a plain value can be undone.
import { absent, ApiError, get, send } from './api.js';
import { escapeName, field, startsWith, toBase64 } from './bytes.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {import('./notices.js').Outcome} Outcome */
/**
 * `expiresAtMs` is 0 for a value that never expires, and null for one that gets the TTL of its class.
 * @typedef {{ bytes: Bytes, expiresAtMs: number | null }} Content
 */
/**
 * `bytes` may be only the start of a value. A collection has `length`, and one page of `elements`.
 * @typedef {Content & { type: string, class: string, storage: string, ts: string, nowMs: number, size: number,
 *   length?: number, elements?: Record<string, any>[], next?: string }} Version
 */
/** @typedef {{ prefix: Bytes, class: string, options: Record<string, string | undefined> }} DataClass */

/** How much of a value the page shows. */
export const SHOWN_BYTES = 65_536;
/** Enough for the largest value on a slow connection. */
const TRANSFER_MS = 120_000;

const changed = () =>
  new ApiError(0, { error: 'the key has changed since you opened it; nothing was changed', try: 'Press Refresh.' });

/**
 * Reads a key of any type. Returns null if it does not exist.
 * @param {Bytes} key
 * @param {{ db?: number, at?: string | null, page?: string, signal?: AbortSignal }} [options]
 * @returns {Promise<Version | null>}
 */
export async function read(key, { db, at, page, signal } = {}) {
  const row = await get('browse/key', { key_b64: toBase64(key), db, at, page }, signal).catch(absent);
  if (!row) return null;
  const { expires_at_ms: expiresAtMs = null, now_ms: nowMs, value_bytes: size = 0 } = row;
  return { ...row, bytes: field(row, 'value'), size, expiresAtMs, nowMs };
}

/**
 * The parameters of `/v1/kv` that read all of a value. A class could otherwise make it a stale read.
 * @param {Bytes} key
 * @param {string | null} at
 */
export const wholeValue = (key, at) => ({
  key_b64: toBase64(key),
  renew: false,
  ...(at ? { at } : { consistency: 'linearizable' }),
});

/**
 * Returns what restores a version of a plain value exactly.
 * @param {Bytes} key
 * @param {Version} version
 * @param {string | null} at
 * @returns {Promise<Content>}
 */
export async function complete(key, version, at) {
  const expiresAtMs = version.expiresAtMs ?? 0;
  if (version.bytes.length === version.size) return { bytes: version.bytes, expiresAtMs };
  const response = await send('GET', 'kv', { query: wholeValue(key, at), timeoutMs: TRANSFER_MS });
  if (response.headers.get('Nomad-Ts') !== version.ts) throw changed();
  return { bytes: new Uint8Array(await response.arrayBuffer()), expiresAtMs };
}

/**
 * Returns the classes in the order of their prefixes.
 * @param {AbortSignal} [signal]
 * @returns {Promise<DataClass[]>}
 */
export const dataClasses = async (signal) =>
  (await get('classes', {}, signal)).classes.map((/** @type {object} */ one) => ({
    ...one,
    prefix: field(one, 'prefix'),
  }));

/**
 * The class with the longest prefix of a key, if there is one.
 * @param {DataClass[]} classes
 * @param {Bytes} key
 */
export const classOf = (classes, key) => classes.findLast(({ prefix }) => startsWith(key, prefix));

/**
 * Whether a class accepts writes without a quorum. It then refuses their conditions.
 * @param {DataClass | undefined} owner
 */
export const isAvailable = (owner) => owner?.options.writes === 'available';

/**
 * Writes or deletes a key if its current version is `expected`. Returns the timestamp of the new version, null after a
 * deletion, and undefined if the write is accepted but not committed.
 * @param {Bytes} key
 * @param {Content | null} content Null deletes the key.
 * @param {string | null} expected Null expects that the key is absent.
 * @returns {Promise<string | null | undefined>}
 */
async function write(key, content, expected) {
  /** @type {Record<string, string>} */
  let headers = expected ? { 'If-Match': `"${expected}"` } : { 'If-None-Match': '*' };
  if (isAvailable(classOf(await dataClasses(), key))) {
    // This check misses a write that arrives just after it, which the class then merges by its own rules.
    if (((await read(key))?.ts ?? null) !== expected) throw changed();
    headers = {};
  }
  const query = { key_b64: toBase64(key), expires_at_ms: content?.expiresAtMs };
  const options = { query, headers, body: content?.bytes, timeoutMs: TRANSFER_MS };
  const response = await send(content ? 'PUT' : 'DELETE', 'kv', options);
  if (response.status === 202) return undefined;
  return content ? (await response.json()).ts : null;
}

/**
 * Replaces the version `expected`, and keeps all of its bytes for the undo, unless it is a collection.
 * @param {Bytes} key
 * @param {Content | null} content
 * @param {Version | null} expected
 * @param {string} verb What the notice says has happened.
 * @returns {Promise<Outcome>}
 */
export async function replace(key, content, expected, verb) {
  const isCollection = expected !== null && expected.type !== 'value';
  const before = expected && !isCollection ? await complete(key, expected, null) : null;
  const written = await write(key, content, expected?.ts ?? null);
  const name = escapeName(key.slice(0, 60)) + (key.length > 60 ? '…' : '');
  const accepted = { text: `The change to ${name} is accepted, but not committed yet.` };
  if (written === undefined) return accepted;
  const undo = async () =>
    (await write(key, before, written)) === undefined ? accepted : { text: `Undid the change to ${name}.` };
  return { text: `${verb} ${name}.`, undo: isCollection ? undefined : undo };
}
