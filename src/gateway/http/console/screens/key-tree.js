// The tree of prefixes and keys, which loads one level at a time.
import { html, useEffect, useState } from '../vendor/preact.js';
import { send } from '../api.js';
import { field, startsWith, toBase64 } from '../bytes.js';
import { duration, timestampToMs } from '../format.js';
import { useResource } from '../resource.js';
import { linkWith } from '../route.js';
import { loaded, name } from '../widgets.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {{ db: number, at: string | null, delimiter: string, selected: Bytes | null }} View */
/** @typedef {{ type?: string, class: string, expires_at_ms?: number }} Entry A folder has no type. */

const PAGE_KEYS = 200;
const NAME_BYTES = 120;

/**
 * @param {Bytes} a
 * @param {Bytes} b
 */
function compare(a, b) {
  const at = a.findIndex((byte, index) => byte !== b[index]);
  return at < 0 ? a.length - b.length : a[at] - (b[at] ?? -1);
}

/**
 * Names what differs from a plain, permanent, persistent value.
 * @param {Entry} entry
 * @param {number} nowMs
 */
function traits({ type = 'value', class: dataClass, expires_at_ms }, nowMs) {
  const words = [
    type !== 'value' && type.replace('_', ' '),
    dataClass !== 'persistent' && dataClass,
    expires_at_ms && `TTL ${duration(expires_at_ms - nowMs).split(' ')[0]}`,
  ].filter(Boolean);
  return words.length > 0 && html`<span class="traits"> ${words.join(' · ')}</span>`;
}

/** @param {{ prefix: Bytes, skip: number, view: View, alone: boolean, children?: unknown }} props */
function Folder({ prefix, skip, view, alone, children }) {
  const [choice, setOpen] = useState(/** @type {boolean | null} */ (null));
  const leadsToKey = view.selected !== null && startsWith(view.selected, prefix);
  useEffect(() => void (leadsToKey && setOpen(true)), [leadsToKey]);
  const open = choice ?? (alone || leadsToKey);
  return html`<li>
    <button type="button" data-row aria-expanded=${open} onClick=${() => setOpen(!open)}>
      ${name(prefix.subarray(skip), NAME_BYTES)}${children}
    </button>
    ${open && html`<ul><${Entries} prefix=${prefix} skip=${prefix.length} view=${view} /></ul>`}
  </li>`;
}

/**
 * One page of the keys and folders directly under a prefix, followed by the next page on request.
 * @param {{ prefix: Bytes, skip: number, view: View, page?: string }} props `skip` bytes of each name are hidden.
 */
function Entries({ prefix, skip, view, page }) {
  const { db, at, delimiter, selected } = view;
  const query = { db, prefix_b64: toBase64(prefix), delimiter, limit: PAGE_KEYS, at, page };
  /** @type {import('../resource.js').Resource<{ rows: Entry[], folders: Entry[], next: string | null,
   *   nowMs: number, skipped: boolean }>} */
  const resource = useResource(
    async (signal) => {
      const response = await send('GET', 'browse/keys', { query, signal });
      const body = await response.json();
      return { ...body, nowMs: at ? timestampToMs(at) : body.now_ms, skipped: response.headers.has('Nomad-Skipped') };
    },
    [query],
  );
  const [more, setMore] = useState(false);
  if (!resource.data || resource.error) return html`<li>${loaded({ ...resource, data: undefined }, () => null)}</li>`;
  const { rows, folders, next, nowMs, skipped } = resource.data;
  const entries = [
    ...folders.map((entry) => ({ entry, bytes: field(entry, 'prefix') })),
    ...rows.map((entry) => ({ entry, bytes: field(entry, 'key') })),
  ].sort((a, b) => compare(a.bytes, b.bytes));
  const notice =
    skipped && !skip && !page && html`<li class="empty">Keys in memory have no history, and are not shown.</li>`;
  if (!entries.length && !page && !next) {
    return html`${notice}<li class="empty">
      ${prefix.length ? 'No key has this prefix' : 'There are no keys'}${at && ' at this time'}.</li>`;
  }
  const items = entries.map(({ entry, bytes }) => {
    const id = toBase64(bytes);
    // A single folder opens by itself, but only near the root, because each level is a request.
    const alone = entries.length === 1 && bytes.length < 32;
    if (!entry.type) {
      return html`<${Folder} key="${id}/" prefix=${bytes} skip=${skip} view=${view} alone=${alone}>
        ${traits(entry, nowMs)}<//>`;
    }
    const current = selected !== null && compare(selected, bytes) === 0;
    return html`<li key=${id}>
      <a data-row href=${linkWith({ key: id })} aria-current=${current}>
        ${name(bytes.length > skip ? bytes.subarray(skip) : bytes, NAME_BYTES)}${traits(entry, nowMs)}
      </a>
    </li>`;
  });
  const rest = more
    ? html`<${Entries} key=${next} prefix=${prefix} skip=${skip} view=${view} page=${next} />`
    : html`<li><button type="button" class="more" data-row onClick=${() => setMore(true)}>Show more</button></li>`;
  return html`${notice}${items}${next && rest}`;
}

/**
 * Lists the keys under a prefix. If the user is not allowed to read all of them, it offers the prefixes in `readable`.
 * @param {{ prefix: Bytes, readable: Bytes[], view: View }} props
 */
export function Tree({ prefix, readable, view }) {
  if (readable.some((allowed) => startsWith(prefix, allowed))) {
    return html`<ul><${Entries} prefix=${prefix} skip=${0} view=${view} /></ul>`;
  }
  const inside = readable.filter((allowed) => startsWith(allowed, prefix));
  const offered = inside.length ? inside : readable;
  const refusal = !readable.length
    ? 'Your roles do not allow reading any key. A user with the access permission can grant it.'
    : `${inside.length ? '' : 'You cannot read keys with this prefix. '}Your roles allow these prefixes:`;
  return html`<ul>
    <li class="empty">${refusal}</li>
    ${offered.map(
      (allowed) =>
        html`<${Folder} key=${toBase64(allowed)} prefix=${allowed} skip=${0} view=${view} alone=${offered.length === 1} />`,
    )}
  </ul>`;
}
