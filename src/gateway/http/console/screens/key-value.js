// One key's value as text, JSON or hexadecimal digits, with the actions on it. Only the first 64 KiB are shown.
import { html, useMemo, useState } from '../vendor/preact.js';
import { url } from '../api.js';
import { hex, kvCommand, toBase64, toText } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { size, timestampToMs } from '../format.js';
import { perform } from '../notices.js';
import { useResource } from '../resource.js';
import { linkWith, replaceQuery } from '../route.js';
import { read, replace, SHOWN_BYTES } from '../values.js';
import { Choice, Command, Escaped, facts, loaded, time } from '../widgets.js';
import { KeyEditor } from './key-editor.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {import('../values.js').Version} Version */

/** Deeper levels are not indented further, because the indentation would grow quadratically. */
const INDENT_MAX = 20;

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
    ${
      truncated &&
      html`<p class="muted">These are the first ${size(SHOWN_BYTES)} of ${size(version.size)}.
        Download the value to see the rest.</p>`
    }`;
}

/**
 * Makes the version that was current at `at` the current one.
 * @param {Bytes} key
 * @param {string} at
 */
async function restore(key, at) {
  const [old, current] = await Promise.all([read(key, { at, whole: true }), read(key, {})]);
  // Replacing the key with nothing would delete it.
  if (!old) throw new Error('this version is no longer available; nothing was changed');
  const outcome = await replace(key, old, current, 'Restored');
  replaceQuery({ at: null });
  return outcome;
}

/** @param {{ name: Bytes, at: string | null }} props */
export function KeyValue({ name: key, at }) {
  const key_b64 = toBase64(key);
  // The time travels with the version, so that the buttons always act on what is shown.
  const resource = useResource(async (signal) => ({ at, version: await read(key, { at, signal }) }), [key_b64, at]);

  /** @param {{ at: string | null, version: Version | null }} shown */
  function show({ at, version }) {
    if (!version) {
      if (at) return html`<p class="empty">The key did not exist at this time.</p>`;
      return html`<p class="empty">The key does not exist. Move the time slider to look for an earlier version.</p>`;
    }
    const actions = at
      ? html`<button type="button" class="primary" onClick=${() => perform(() => restore(key, at))}>
        Restore this version</button>`
      : html`<button type="button" onClick=${() => openDialog(KeyEditor, { stem: key, version })}>Edit</button>
          <button type="button" onClick=${() => perform(() => replace(key, null, version, 'Deleted'))}>Delete</button>`;
    return html`${facts([
      ['Size', size(version.size)],
      ['Written', time(timestampToMs(version.ts))],
      ['Expires', version.expiresAtMs ? time(version.expiresAtMs) : 'Never'],
      ['Timestamp', version.ts],
    ])}
      <${Views} version=${version}>
        <a class="button" href=${linkWith({ at: String(BigInt(version.ts) - 1n) })}>Previous version</a>
        <a class="button" href=${url('kv', { key_b64, at })} download="value.bin">Download</a>
        ${actions}
      <//>
      <${Command} text=${kvCommand('get', key, at ? ['--at', at] : [])} />`;
  }

  return html`<section class="key-value" aria-label="Selected key">
    <a class="back" href=${linkWith({ key: null })}>← All keys</a>
    <h2 class="mono"><${Escaped} data=${key} max=${300} /></h2>
    ${loaded(resource, show)}
  </section>`;
}
