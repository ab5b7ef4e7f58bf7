// Reads and writes single keys. No read renews a key. A write applies only to the version that the user saw, and the
// server returns its undo.
import { absent, get, send, TRANSFER_MS } from './api.js';
import { escapeName, field, startsWith, toBase64 } from './bytes.js';
import { notify, undoBy } from './notices.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {import('./notices.js').Outcome} Outcome */
/**
 * `expiresAtMs` is 0 for a value that never expires, and null for one that gets `ttlMs`, or else the TTL of its class.
 * @typedef {{ bytes: Bytes, expiresAtMs: number | null, ttlMs?: number }} Content
 */
/**
 * `bytes` may be only the start of a value. A collection has `length`, and one page of `elements`.
 * @typedef {Content & { type: string, class: string, storage: string, ts: string, nowMs: number, size: number,
 *   length?: number, elements?: Record<string, any>[], next?: string }} Version
 */
/** @typedef {{ prefix: Bytes, class: string, options: Record<string, string | undefined> }} DataClass */
/** @typedef {{ undo: Parameters<typeof undoBy>[0], state?: 'accepted' }} Edit */

/** How much of a value the page shows. */
export const SHOWN_BYTES = 65_536;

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
 * Returns all of an earlier version of a plain value.
 * @param {Bytes} key
 * @param {Version} version
 * @param {string} at
 * @returns {Promise<Content>}
 */
export async function complete(key, version, at) {
  const expiresAtMs = version.expiresAtMs ?? 0;
  if (version.bytes.length === version.size) return { bytes: version.bytes, expiresAtMs };
  const response = await send('GET', 'kv', { query: wholeValue(key, at), timeoutMs: TRANSFER_MS });
  if (response.headers.get('Nomad-Ts') !== version.ts) throw new Error('this version is no longer available');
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
 * Writes or deletes a key if it still has the version `expected`.
 * @param {Bytes} key
 * @param {Content | null} content Null deletes the key.
 * @param {Version | null} expected Null expects that the key is absent.
 * @param {{ dry_run?: boolean, signal?: AbortSignal }} options
 * @returns {Promise<Edit>}
 */
export async function edit(key, content, expected, { dry_run, signal } = {}) {
  const change = content ? { expires_at_ms: content.expiresAtMs, ttl_ms: content.ttlMs } : { delete: true };
  const query = { key_b64: toBase64(key), expected: expected?.ts ?? 'none', ...change, dry_run };
  return (await send('POST', 'kv/edit', { query, body: content?.bytes, timeoutMs: TRANSFER_MS, signal })).json();
}

/**
 * Replaces the version `expected`.
 * @param {Bytes} key
 * @param {Content | null} content
 * @param {Version | null} expected
 * @param {string} verb What the notice says has happened.
 * @param {Edit} [checked] The dry run, if there was one. Its undo is the only one if the response is lost.
 * @returns {Promise<Outcome>}
 */
export async function replace(key, content, expected, verb, checked) {
  const name = escapeName(key.slice(0, 60)) + (key.length > 60 ? '…' : '');
  const undoOf = (/** @type {Edit} */ { undo }) => undoBy(undo, `Undid the change to ${name}.`);
  const undo = undoOf(checked ?? (await edit(key, content, expected, { dry_run: true })));
  const made = await edit(key, content, expected).catch((error) => {
    if (error.outcomeUnknown && undo) notify({ text: `The change to ${name} is in doubt.`, undo, lifeMs: Infinity });
    throw error;
  });
  if (made.state === 'accepted') return { text: `The change to ${name} is accepted, but not committed yet.` };
  return { text: `${verb} ${name}.`, undo: undoOf(made) };
}
