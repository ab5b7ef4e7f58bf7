// The Keys screen: a tree of prefixes that loads one level at a time, and a slider over the retained history.
//
// The fragment holds `prefix` and `key` in base64, and `at` as a timestamp, so every view can be shared as a link.
import { html, useEffect, useRef, useState } from '../vendor/preact.js';
import { ApiError, get } from '../api.js';
import { escape, field, fromBase64, quote, runs, toBase64, unescape } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { duration, moment, msToTimestamp, timestampToMs } from '../format.js';
import { revision, useResource } from '../resource.js';
import { linkWith, replaceQuery, route } from '../route.js';
import { can } from '../session.js';
import { Command, Escaped, Heading, loaded, typed } from '../widgets.js';
import { KeyEditor } from './key-editor.js';
import { KeyValue } from './key-value.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {{ at: string | null, delimiter: string, selected: Bytes | null }} View */

const PAGE_KEYS = 200;
/** The default of `retention_ms`, for users who cannot read the settings. */
const DEFAULT_RETENTION_MS = 300_000;
/** Typing and dragging send a request only after this pause. */
const PAUSE_MS = 150;

/**
 * @param {Bytes | null} key
 * @param {Bytes} prefix
 */
const startsWith = (key, prefix) => key !== null && prefix.every((byte, at) => key[at] === byte);

/**
 * @param {Bytes} a
 * @param {Bytes} b
 */
function compare(a, b) {
  const at = a.findIndex((byte, index) => byte !== b[index]);
  return at < 0 ? a.length - b.length : a[at] - (b[at] ?? -1);
}

/** @param {string} name */
function bytesInQuery(name) {
  try {
    const text = route.value.query.get(name);
    return text ? fromBase64(text) : null;
  } catch {
    return null;
  }
}

/** Returns a function that changes the fragment once its calls pause. */
function useDelayedQuery() {
  const timer = useRef(0);
  useEffect(() => () => clearTimeout(timer.current), []);
  return (/** @type {import('../route.js').Query} */ changes) => {
    clearTimeout(timer.current);
    timer.current = window.setTimeout(() => replaceQuery(changes), PAUSE_MS);
  };
}

/** @param {{ prefix: Bytes, skip: number, view: View, alone: boolean }} props */
function Folder({ prefix, skip, view, alone }) {
  const [choice, setOpen] = useState(/** @type {boolean | null} */ (null));
  const leadsToKey = startsWith(view.selected, prefix);
  useEffect(() => void (leadsToKey && setOpen(true)), [leadsToKey]);
  const open = choice ?? (alone || leadsToKey);
  return html`<li>
    <button type="button" data-row aria-expanded=${open} onClick=${() => setOpen(!open)}>
      <${Escaped} data=${prefix.subarray(skip)} max=${120} />
    </button>
    ${open && html`<ul><${Entries} prefix=${prefix} skip=${prefix.length} view=${view} /></ul>`}
  </li>`;
}

/**
 * One page of the keys and folders directly under a prefix, followed by the next page on request.
 * @param {{ prefix: Bytes, skip: number, view: View, page?: string }} props `skip` bytes of each name are hidden.
 */
function Entries({ prefix, skip, view, page }) {
  const { at, delimiter, selected } = view;
  const query = { prefix_b64: toBase64(prefix), delimiter, keys_only: true, limit: PAGE_KEYS, at, page };
  const resource = useResource((signal) => get('range', query, signal), [query]);
  const [more, setMore] = useState(false);
  if (!resource.data || resource.error) {
    const denied = resource.error instanceof ApiError && resource.error.status === 403;
    return html`<li>
      ${loaded(resource, () => null)}
      ${denied && html`<p class="empty">If your roles allow only some keys, enter their prefix above.</p>`}
    </li>`;
  }
  /** @type {{ rows: object[], folders?: object[], next: string | null }} */
  const { rows, folders = [], next } = resource.data;
  const entries = [
    ...folders.map((folder) => ({ folder: true, name: field(folder, 'prefix') })),
    ...rows.map((row) => ({ folder: false, name: field(row, 'key') })),
  ].sort((a, b) => compare(a.name, b.name));
  if (!entries.length && !page && !next) {
    return html`<li class="empty">
      ${prefix.length ? 'No key has this prefix' : 'There are no keys'}${at && ' at this time'}.</li>`;
  }
  const items = entries.map(({ folder, name }) => {
    const id = toBase64(name);
    // A single folder opens by itself, but only near the root, because each level is a request.
    const alone = entries.length === 1 && name.length < 32;
    if (folder) return html`<${Folder} key="${id}/" prefix=${name} skip=${skip} view=${view} alone=${alone} />`;
    const current = selected !== null && compare(selected, name) === 0;
    return html`<li key=${id}>
      <a data-row href=${linkWith({ key: id })} aria-current=${current}>
        <${Escaped} data=${name.length > skip ? name.subarray(skip) : name} max=${120} />
      </a>
    </li>`;
  });
  const rest = more
    ? html`<${Entries} key=${next} prefix=${prefix} skip=${skip} view=${view} page=${next} />`
    : html`<li><button type="button" class="more" data-row onClick=${() => setMore(true)}>Show more</button></li>`;
  return html`${items}${next && rest}`;
}

/** @param {{ prefix: Bytes }} props */
function PrefixSearch({ prefix }) {
  const [draft, setDraft] = useState(/** @type {string | null} */ (null));
  const change = useDelayedQuery();
  /** @param {string} text */
  function search(text) {
    setDraft(text);
    const bytes = unescape(text);
    if (bytes) change({ prefix: toBase64(bytes) });
  }
  const invalid = draft !== null && !unescape(draft);
  return html`<input type="search" class="mono" data-filter aria-label="Key prefix" placeholder="Prefix"
    title=${'Write a byte as \\xff, and a backslash as \\\\'} autocapitalize="none" spellcheck=${false}
      aria-invalid=${invalid}
    value=${draft ?? escape(prefix)} onInput=${typed(search)} onBlur=${() => setDraft(null)} />`;
}

/** @param {{ at: string | null }} props */
function TimeSlider({ at }) {
  const setting = useResource(async (signal) => (can('monitor') ? get('config/retention_ms', {}, signal) : null), []);
  // The browser's clock may differ from the cluster's.
  const skew = useResource(async (signal) => timestampToMs((await get('snapshot', {}, signal)).at) - Date.now(), []);
  const [dragged, setDragged] = useState(/** @type {number | null} */ (null));
  useEffect(() => setDragged(null), [at]);
  const change = useDelayedQuery();
  const nowMs = Date.now() + (skew.data ?? 0);
  const retainedS = Math.ceil(Number(setting.data?.value ?? DEFAULT_RETENTION_MS) / 1000);
  const offsetS = dragged ?? (at ? Math.min(-1, Math.round((timestampToMs(at) - nowMs) / 1000)) : 0);
  const label = offsetS ? moment(dragged === null && at ? timestampToMs(at) : nowMs + offsetS * 1000) : 'Now';

  /** @param {number} seconds */
  function move(seconds) {
    setDragged(seconds);
    change({ at: seconds ? msToTimestamp(Date.now() + (skew.data ?? 0) + seconds * 1000) : null });
  }

  return html`<div class="time-slider">
    <span class="muted">${duration(retainedS * 1000)} ago</span>
    <input type="range" aria-label="Time" aria-valuetext=${label} min=${-retainedS} max="0" value=${offsetS}
      onInput=${typed((text) => move(Number(text)))} />
    <span class="strong">${label}</span>
  </div>`;
}

/** @param {{ prefix: Bytes, at: string }} props */
function PastNotice({ prefix, at }) {
  const ms = timestampToMs(at);
  const escaped = runs(prefix).some((run) => run.escaped) ? ' --escaped' : '';
  const options = `--prefix=${quote(escape(prefix))}${escaped} --at ${new Date(ms).toJSON()}`;
  return html`<div class="past">
    <p><span class="strong">These are the keys as of ${moment(ms)}.</span> <a href=${linkWith({ at: null })}>
      Return to now</a></p>
    <details>
      <summary>Restore ${prefix.length ? 'the whole prefix' : 'all keys'}</summary>
      <${Command} text="nomad restore --from history ${options} --overwrite --dry-run" />
    </details>
  </div>`;
}

export function Keys() {
  const { query } = route.value;
  const prefix = bytesInQuery('prefix') ?? new Uint8Array();
  const selected = bytesInQuery('key');
  const at = query.get('at')?.match(/^\d{1,19}$/)?.[0] ?? null;
  const delimiter = query.get('delimiter') === ':' ? ':' : '/';
  return html`<${Heading} title="Keys" note="Browse by prefix, now or at any time in the retained history.">
      <button type="button" onClick=${() => revision.value++}>Refresh</button>
      <button type="button" class="primary" onClick=${() => openDialog(KeyEditor, { stem: prefix, version: null })}>
        New key</button>
    <//>
    <div class="panel browser ${selected ? 'has-key' : ''}">
      <div class="search">
        <${PrefixSearch} prefix=${prefix} />
        <select aria-label="Folder delimiter" title="Folder delimiter" class="mono" value=${delimiter}
          onChange=${typed((text) => replaceQuery({ delimiter: text }))}>
          <option>/</option><option>:</option>
        </select>
      </div>
      <${TimeSlider} at=${at} />
      ${at && html`<${PastNotice} prefix=${prefix} at=${at} />`}
      <nav class="tree" aria-label="Keys">
        <ul><${Entries} key=${toBase64(prefix) + delimiter} prefix=${prefix} skip=${0}
          view=${{ at, delimiter, selected }} /></ul>
      </nav>
      ${
        selected
          ? html`<${KeyValue} key=${toBase64(selected)} name=${selected} at=${at} />`
          : html`<p class="key-value empty">Select a key to see its value.</p>`
      }
    </div>`;
}
