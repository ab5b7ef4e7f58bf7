// One key with the actions on it: a value as text, JSON or hexadecimal digits, or the elements of a collection. Only the
// first 64 KiB of a value are shown.
import { html, useMemo, useState } from '../vendor/preact.js';
import { url } from '../api.js';
import { hex, keyCommand, toBase64, toText } from '../bytes.js';
import { actionDialog, openDialog } from '../dialog.js';
import { capital, count, duration, size, timestampToMs } from '../format.js';
import { perform } from '../notices.js';
import { useResource } from '../resource.js';
import { linkWith, replaceQuery } from '../route.js';
import { Refusable } from '../session.js';
import { complete, edit, read, replace, SHOWN_BYTES, wholeValue } from '../values.js';
import { Choice, Command, Escaped, facts, loaded, name, time } from '../widgets.js';
import { KeyEditor } from './key-editor.js';
import { Elements } from './key-elements.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {import('../values.js').Version} Version */

/** Deeper levels are not indented further, because the indentation would grow quadratically. */
const INDENT_MAX = 20;
/** @type {Record<string, string | undefined>} */
const READ_COMMANDS = { value: 'kv get', set: 'set ls', map: 'map ls', list: 'list ls' };

/**
 * Indents JSON token by token, because parsing would round large numbers and drop duplicate names. Returns null for
 * other text.
 * @param {string | null} text
 */
function indentJson(text) {
  try {
    JSON.parse(text ?? '');
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${'  '.repeat(Math.min(depth, INDENT_MAX))}`;
  return (text ?? '').replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === '{' || token === '[') depth++;
    if (token === '}' || token === ']') depth--;
    if (token === '{' || token === '[' || token === ',') return token + newline();
    if (token === '}' || token === ']') return newline() + token;
    return token === ':' ? ': ' : token.trim();
  });
}

/** @param {Bytes} bytes */
function hexDump(bytes) {
  const perLine = innerWidth < 1100 ? 8 : 16;
  const lines = [];
  for (let at = 0; at < bytes.length; at += perLine) {
    const row = Array.from(bytes.subarray(at, at + perLine));
    const text = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : '·')).join('');
    lines.push(
      `${at.toString(16).padStart(4, '0')}  ${row
        .map(hex)
        .join(' ')
        .padEnd(perLine * 3)} ${text}`,
    );
  }
  return lines.join('\n');
}

/** @param {{ version: Version, children: import('../widgets.js').Children }} props */
function Views({ version, children }) {
  const { bytes } = version;
  const truncated = bytes.length < version.size;
  const json = useMemo(() => (truncated ? null : indentJson(toText(bytes))), [bytes]);
  const options = json === null ? ['Text', 'Hex'] : ['Text', 'JSON', 'Hex'];
  // The cut can fall within a character.
  const isText = (truncated ? [0, 1, 2, 3] : [0]).some((cut) => toText(bytes.subarray(0, bytes.length - cut)) !== null);
  const [chosen, choose] = useState('');
  const view = options.includes(chosen) ? chosen : json?.includes('\n') ? 'JSON' : isText ? 'Text' : 'Hex';
  const content = useMemo(
    () =>
      view === 'Hex' ? hexDump(bytes) : html`<${Escaped} data=${view === 'JSON' ? json : bytes} keep=${'\n\t\\'} />`,
    [bytes, view],
  );
  return html`<div class="toolbar">
      <${Choice} label="View" options=${options} value=${view} choose=${choose} />
      <div class="tools">${children}</div>
    </div>
    <pre class="value-text ${view === 'Hex' ? 'unwrapped' : ''}" tabindex="0" role="group" aria-label="Value">
      ${bytes.length ? content : html`<span class="muted">The value is empty.</span>`}
    </pre>
    ${truncated && html`<p class="muted">These are the first ${size(SHOWN_BYTES)} of ${size(version.size)}.</p>`}`;
}

/**
 * Makes the version that was current at `at` the current one.
 * @param {Bytes} key
 * @param {string} at
 */
async function restore(key, at) {
  const [old, current] = await Promise.all([read(key, { at }), read(key)]);
  // Replacing the key with nothing would delete it.
  if (!old) throw new Error('this version is no longer available; nothing was changed');
  if (current && current.type !== 'value') throw new Error('the key holds a collection now; nothing was changed');
  const outcome = await replace(key, await complete(key, old, at), current, 'Restored');
  replaceQuery({ at: null });
  return outcome;
}

/**
 * A collection is too large to keep for an undo, so its deletion asks first.
 * @param {{ name: Bytes, version: Version }} props
 */
const DeleteDialog = ({ name: key, version }) =>
  actionDialog({
    title: `Delete the ${version.type.replace('_', ' ')}`,
    fields: html`<p>${name(key)}</p>`,
    dryRun: (signal) => edit(key, null, version, { dry_run: true, signal }),
    effects: () =>
      facts([
        ['Deleted elements', count(version.length)],
        ['Undo', 'Not offered'],
      ]),
    command: keyCommand('kv del', key),
    verb: 'Delete',
    danger: true,
    run: (checked) => replace(key, null, version, 'Deleted', checked),
  });

/**
 * @param {Version} version
 * @param {string | null} at
 */
function properties(version, at) {
  const { type, storage, expiresAtMs, nowMs, ts } = version;
  const onDisk = storage !== 'memory';
  return facts([
    ['Type', capital(type)],
    type === 'value' ? ['Size', size(version.size)] : ['Elements', count(version.length)],
    ['Class', capital(version.class) + (onDisk ? '' : ', in memory')],
    ['Written', onDisk && time(timestampToMs(ts))],
    ['Expires', expiresAtMs ? time(expiresAtMs) : 'Never'],
    ['TTL', expiresAtMs && !at && duration(expiresAtMs - nowMs)],
    ['Timestamp', ts],
  ]);
}

/** @param {{ name: Bytes, db: number, at: string | null, refusal?: string }} props `refusal` disables the changes. */
export function KeyValue({ name: key, db, at, refusal }) {
  // The time travels with the version, so that the buttons always act on what is shown.
  const resource = useResource(
    async (signal) => ({ at, version: await read(key, { db, at, signal }) }),
    [toBase64(key), db, at],
  );

  /** @type {(label: string, run: () => unknown, kind?: string) => unknown} */
  const action = (label, run, kind) => html`<${Refusable} reason=${refusal} kind=${kind} run=${run}>${label}<//>`;

  /** @param {{ at: string | null, version: Version | null }} shown */
  function show({ at, version }) {
    if (!version) {
      if (at) return html`<p class="empty">The key did not exist at this time.</p>`;
      return html`<p class="empty">The key does not exist. Move the time slider to look for an earlier version.</p>`;
    }
    const previous =
      version.storage !== 'memory' &&
      html`<a class="button" href=${linkWith({ at: String(BigInt(version.ts) - 1n) })}>Previous version</a>`;
    const verb = db === 0 && (!at || version.type === 'value') && READ_COMMANDS[version.type];
    const command = verb && html`<${Command} text=${keyCommand(verb, key, at ? ['--at', at] : [])} />`;
    if (version.type !== 'value') {
      return html`<div class="toolbar">
          ${properties(version, at)}
          <div class="tools">
            ${previous}${!at && action('Delete', () => openDialog(DeleteDialog, { name: key, version }))}</div>
        </div>
        <${Elements} key="${version.ts} ${at}" name=${key} db=${db} at=${at} first=${version} />
        ${command}`;
    }
    const changes = at
      ? action('Restore this version', () => perform(() => restore(key, at)), 'primary')
      : [
          action('Edit', () => openDialog(KeyEditor, { stem: key, version })),
          action('Delete', () => perform(() => replace(key, null, version, 'Deleted'))),
        ];
    return html`${properties(version, at)}
      <${Views} version=${version}>
        ${previous}
        ${db === 0 && html`<a class="button" href=${url('kv', wholeValue(key, at))} download="value.bin">Download</a>`}
        ${changes}
      <//>
      ${command}`;
  }

  return html`<section class="key-value" aria-label="Selected key">
    <a class="back" href=${linkWith({ key: null })}>← All keys</a>
    <h2>${name(key, 300)}</h2>
    ${loaded(resource, show)}
  </section>`;
}
