// Reads and writes single keys. No read renews a key. A write applies only to the version that the user saw, and that of
// a plain value can be undone.
import { absent, ApiError, call, get, send } from './api.js';
import { escapeName, field, startsWith, toBase64 } from './bytes.js';
import { notify } from './notices.js';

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

/** How much of a value the page shows. */
export const SHOWN_BYTES = 65_536;
/** Enough for the largest value on a slow connection. */
const TRANSFER_MS = 120_000;
/** How long an available write waits for the current version. */
const CHECK_MS = '2000';

export const changed = () =>
  new ApiError(412, { error: 'the key has changed since you opened it; nothing was changed' });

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
 * @param {AbortSignal} [dryRun] Makes a put a dry run, which this signal cancels.
 * @returns {Promise<string | null | undefined>}
 */
export async function write(key, content, expected, dryRun) {
  /** @type {Record<string, string>} */
  let headers = expected ? { 'If-Match': `"${expected}"` } : { 'If-None-Match': '*' };
  if (isAvailable(classOf(await dataClasses(), key))) {
    // This check misses a write that arrives just after it, which the class then merges by its own rules. It is
    // skipped without a quorum, because the class exists to accept writes at such a time.
    const options = { query: { key_b64: toBase64(key) }, headers: { 'Nomad-Timeout-Ms': CHECK_MS }, signal: dryRun };
    const current = await call('GET', 'browse/key', options).catch((error) =>
      error.code === 'unavailable' ? { ts: expected } : absent(error),
    );
    if ((current?.ts ?? null) !== expected) throw changed();
    headers = {};
  }
  const expiry = { expires_at_ms: content?.expiresAtMs, ttl_ms: content?.ttlMs };
  const query = { key_b64: toBase64(key), ...expiry, dry_run: dryRun && true };
  const options = { query, headers, body: content?.bytes, timeoutMs: TRANSFER_MS, signal: dryRun };
  const response = await send(content ? 'PUT' : 'DELETE', 'kv', options).catch((error) => {
    throw error.status === 412 ? changed() : error;
  });
  if (dryRun || response.status === 202) return undefined;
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
  const name = escapeName(key.slice(0, 60)) + (key.length > 60 ? '…' : '');
  const accepted = { text: `The change to ${name} is accepted, but not committed yet.` };
  const revert = async (/** @type {string | null} */ version) =>
    (await write(key, before, version)) === undefined ? accepted : { text: `Undid the change to ${name}.` };

  /** The undo of a write whose response was lost, which must first find out what has happened. */
  async function revertIfApplied() {
    const current = await read(key);
    if (current?.ts === expected?.ts) return { text: `The change to ${name} has not been applied.` };
    const bytes = current?.type === 'value' ? (await complete(key, current, null)).bytes : null;
    const isOwn = content ? bytes?.length === content.bytes.length && startsWith(bytes, content.bytes) : !current;
    if (!isOwn) throw changed();
    return revert(current?.ts ?? null);
  }

  const written = await write(key, content, expected?.ts ?? null).catch((error) => {
    const text = `The change to ${name} is in doubt.`;
    if (error.outcomeUnknown && !isCollection) notify({ text, undo: revertIfApplied, lifeMs: Infinity });
    throw error;
  });
  if (written === undefined) return accepted;
  return { text: `${verb} ${name}.`, undo: isCollection ? undefined : () => revert(written) };
}
