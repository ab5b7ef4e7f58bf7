// The Keys screen: a tree of prefixes that loads one level at a time, and a slider over the retained history.
//
// The fragment holds `db`, `prefix` and `key` in base64, and `at` as a timestamp, so every view can be shared as a link.
import { html, useEffect, useRef, useState } from '../vendor/preact.js';
import { get } from '../api.js';
import { escapeName, field, fromBase64, nomad, prefixOptions, startsWith, toBase64, unescape } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { duration, moment, msToTimestamp, timestampToMs } from '../format.js';
import { revision, useResource } from '../resource.js';
import { linkWith, replaceQuery, route } from '../route.js';
import { can, denial, Refusable } from '../session.js';
import { Command, Heading, loaded, typed } from '../widgets.js';
import { KeyEditor } from './key-editor.js';
import { folderOf, FolderDialog } from './key-folder.js';
import { Tree } from './key-tree.js';
import { KeyValue } from './key-value.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {{ databases: number[], readable: Bytes[], writable: Bytes[] }} Scope */

const DATABASES = 16;
/** The default of `retention_ms`, for users who cannot read the settings. */
const DEFAULT_RETENTION_MS = 300_000;
/** Typing and dragging send a request only after this pause. */
const PAUSE_MS = 150;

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
    value=${draft ?? escapeName(prefix)} onInput=${typed(search)} onBlur=${() => setDraft(null)} />`;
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

/** @param {{ prefix: Bytes, db: number, at: string }} props */
function PastNotice({ prefix, db, at }) {
  const ms = timestampToMs(at);
  const keys = prefix.length ? prefixOptions(prefix) : ['--database', '0'];
  return html`<div class="past">
    <p><span class="strong">These are the keys as of ${moment(ms)}.</span> <a href=${linkWith({ at: null })}>
      Return to now</a></p>
    <details hidden=${db > 0}>
      <summary>Restore ${prefix.length ? 'the whole prefix' : 'all keys'}</summary>
      <${Command} text=${nomad('restore --from history', [], [...keys, '--at', at, '--dry-run'])} />
    </details>
  </div>`;
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<Scope>}
 */
async function readScope(signal) {
  const { databases, readable, writable } = await get('browse', {}, signal);
  const prefixes = (/** @type {object[]} */ list) => list.map((entry) => field(entry, 'prefix'));
  return { databases, readable: prefixes(readable), writable: prefixes(writable) };
}

/** @param {{ db: number, databases: number[] }} props */
function DatabaseChoice({ db, databases }) {
  const all = [...new Set([...databases, db])].sort((a, b) => a - b);
  if (all.length === 1) return null;
  const choose = (/** @type {string} */ text) => replaceQuery({ db: Number(text) ? text : null, key: null });
  return html`<select aria-label="Database" value=${db} onChange=${typed(choose)}>
    ${all.map((number) => html`<option key=${number} value=${number}>Database ${number}</option>`)}</select>`;
}

export function Keys() {
  const { query } = route.value;
  const prefix = bytesInQuery('prefix') ?? new Uint8Array();
  const selected = bytesInQuery('key');
  const number = Number(query.get('db')?.match(/^\d+$/)?.[0] ?? 0);
  const db = number < DATABASES ? number : 0;
  const at = query.get('at')?.match(/^\d{1,19}$/)?.[0] ?? null;
  const delimiter = query.get('delimiter') === ':' ? ':' : '/';
  const scope = useResource(readScope, []);
  const { databases = [0], writable } = scope.data ?? {};

  /**
   * Why the user cannot write, unless `allows` accepts one of the writable prefixes.
   * @param {(allowed: Bytes) => boolean} allows
   */
  function refusal(allows) {
    if (db > 0) return 'Only Redis clients can change the keys outside database 0.';
    return !writable || writable.some(allows) ? undefined : denial('write');
  }

  const keyRefusal = (/** @type {Bytes} */ key) => refusal((allowed) => startsWith(key, allowed));
  const create = () => openDialog(KeyEditor, { stem: prefix, version: null });
  const deleteFolder = () => openDialog(FolderDialog, { prefix: selected ? folderOf(selected, delimiter) : prefix });
  const prefixRefusal = refusal((allowed) => startsWith(prefix, allowed) || startsWith(allowed, prefix));
  const view = { db, at, delimiter, selected };
  return html`<${Heading} title="Keys" note="Browse by prefix, now or at any time in the retained history.">
      <${DatabaseChoice} db=${db} databases=${databases} />
      <button type="button" onClick=${() => revision.value++}>Refresh</button>
      <${Refusable} run=${deleteFolder} reason=${prefixRefusal}>Delete folder<//>
      <${Refusable} kind="primary" run=${create} reason=${prefixRefusal}>New key<//>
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
      ${at && html`<${PastNotice} prefix=${prefix} db=${db} at=${at} />`}
      <nav class="tree" aria-label="Keys">
        ${loaded(
          scope,
          ({ readable }) =>
            html`<${Tree} key="${db} ${toBase64(prefix)} ${delimiter}" prefix=${prefix} readable=${readable}
              view=${view} />`,
        )}
      </nav>
      ${
        selected
          ? html`<${KeyValue} key="${db} ${toBase64(selected)}" name=${selected} db=${db} at=${at}
            refusal=${keyRefusal(selected)} />`
          : html`<p class="key-value empty">Select a key to see its value.</p>`
      }
    </div>`;
}
