// The dialog that creates or edits a key. A value is edited as text, as hexadecimal digits or as a file, and never in
// its escaped form.
import { html, useState } from '../vendor/preact.js';
import { select } from '../actions.js';
import { ApiError } from '../api.js';
import { editableText, fromHex, fromText, hasSpecial, hex, keyCommand, toBase64 } from '../bytes.js';
import { actionDialog } from '../dialog.js';
import { capital, duration, moment, settingText, size } from '../format.js';
import { replaceQuery } from '../route.js';
import { classOf, dataClasses, edit, isAvailable, read, replace, SHOWN_BYTES } from '../values.js';
import { Choice, facts, name, source, typed } from '../widgets.js';
import { conflict } from './request-dialog.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {import('../values.js').Version} Version */

const VALUE_MAX = 16 << 20;
/** @type {Record<string, number | undefined>} */
const TTL_UNITS = { 'In seconds': 1000, 'In minutes': 60_000, 'In hours': 3_600_000, 'In days': 86_400_000 };

/** @param {Bytes} bytes */
const hexText = (bytes) => Array.from(bytes, hex).join(' ');

/**
 * @param {Bytes} key
 * @param {Bytes} value
 * @param {string | undefined} file The name of the file from which the value was read.
 * @param {string[]} options
 */
function putCommand(key, value, file, options) {
  if (file || value.length > SHOWN_BYTES)
    return keyCommand('kv put', key, [...options, `--file=${file ?? 'value.bin'}`]);
  const text = editableText(value);
  if (text !== null && text !== '-') return keyCommand('kv put', key, options, [text]);
  const octal = Array.from(value, (byte) => `\\${byte.toString(8).padStart(3, '0')}`).join('');
  return `printf '${octal}' | ${keyCommand('kv put', key, options, ['-'])}`;
}

/**
 * @param {Version | null} other
 * @param {() => void} accept
 */
function otherVersion(other, accept) {
  if (!other) return conflict('The key has been deleted.', null, accept);
  if (other.type !== 'value') return conflict('The key holds a collection.', null, null);
  const text = editableText(other.bytes) ?? hexText(other.bytes);
  return conflict('The key holds another value now:', source('Current value', text), accept);
}

/**
 * When a key expires that is written without a TTL.
 * @param {import('../values.js').DataClass | undefined} owner
 */
function classExpiry(owner) {
  const { ttl = 'none', renew } = owner?.options ?? {};
  return ttl === 'none' ? 'Never' : `${ttl} after ${renew === 'yes' ? 'its last use' : 'this write'}, by its class`;
}

/**
 * Without a version, the dialog creates a key that starts with `stem`. Otherwise `stem` is the key.
 * @param {{ stem: Bytes, version: Version | null }} props
 */
export function KeyEditor({ stem, version }) {
  const [draft, setDraft] = useState(() => {
    if (version && version.bytes.length < version.size) return { format: 'File', text: '' };
    const text = version ? editableText(version.bytes) : '';
    return text === null && version
      ? { format: 'Hex', text: hexText(version.bytes) }
      : { format: 'Text', text: text ?? '' };
  });
  // The version that the draft replaces. It changes when the user accepts a conflict.
  const [base, setBase] = useState(version);
  const [file, setFile] = useState(/** @type {{ name: string, bytes: Bytes, id: number } | null} */ (null));
  const [expiry, setExpiry] = useState(version?.expiresAtMs ? 'As before' : 'Default');
  const [amount, setAmount] = useState('');
  const [suffix, setSuffix] = useState('');
  const [complaint, setComplaint] = useState('');
  const key = Uint8Array.from([...stem, ...fromText(suffix)]);
  const value =
    draft.format === 'File'
      ? (file?.bytes ?? null)
      : draft.format === 'Hex'
        ? fromHex(draft.text)
        : fromText(draft.text);
  const expiresAtMs = expiry === 'As before' ? (version?.expiresAtMs ?? null) : null;
  const unitMs = TTL_UNITS[expiry];
  const ttlMs = unitMs && Math.round(Number(amount) * unitMs);
  const content = { bytes: value ?? new Uint8Array(), expiresAtMs, ttlMs };

  /** @param {string} format */
  function convert(format) {
    const bytes =
      draft.format === 'File' ? (version && version.bytes.length === version.size ? version.bytes : null) : value;
    const text = format === 'File' ? '' : bytes && (format === 'Hex' ? hexText(bytes) : editableText(bytes));
    const possible = text !== null || (!version && draft.format === 'File');
    setComplaint(possible ? '' : `This value cannot be edited as ${format.toLowerCase()} without changing it.`);
    if (!possible) return;
    setDraft({ format, text: text ?? '' });
    setFile(null);
  }

  /** @param {{ currentTarget: HTMLInputElement }} event */
  async function pick({ currentTarget: { files } }) {
    const chosen = files?.[0];
    const tooLarge = chosen && chosen.size > VALUE_MAX;
    setComplaint(tooLarge ? `A value has at most ${size(VALUE_MAX)}.` : '');
    const bytes = chosen && !tooLarge && new Uint8Array(await chosen.arrayBuffer());
    setFile(bytes ? { name: chosen.name, bytes, id: performance.now() } : null);
  }

  const problem = complaint || (draft.format === 'Hex' && !value ? 'Enter pairs of hexadecimal digits.' : '');
  const fields = html`
    ${(version || stem.length > 0) && html`<p>${name(stem)}${!version && '…'}</p>`}
    ${
      !version &&
      html`<label>
      ${stem.length ? 'Rest of the key' : 'Key'}
      <input class="mono" value=${suffix} onInput=${typed(setSuffix)} autocapitalize="none" spellcheck=${false} />
    </label>`
    }
    <${Choice} label="Format" options=${['Text', 'Hex', 'File']} value=${draft.format} choose=${convert} />
    ${
      draft.format === 'File'
        ? html`<label>File with the new value<input type="file" onChange=${pick} /></label>`
        : html`<label>
          Value
          <textarea rows="8" spellcheck=${false} autofocus=${!!version} value=${draft.text}
            onInput=${typed((text) => setDraft({ ...draft, text }))} />
        </label>`
    }
    ${hasSpecial(draft.text, '\n\t\\') && html`<p class="muted">The text has invisible characters, which Hex shows.</p>`}
    ${problem && html`<p class="bad" role="alert">${problem}</p>`}
    <div class="fields">
      ${select('Expiry', [...(version?.expiresAtMs ? ['As before'] : []), 'Default', ...Object.keys(TTL_UNITS)], expiry, setExpiry)}
      ${unitMs && html`<label>TTL<input type="number" min="1" required value=${amount} onInput=${typed(setAmount)} /></label>`}
    </div>`;

  const condition = base ? 'The key is unchanged' : 'The key is absent';
  const ttl = expiresAtMs
    ? `${Math.max(1, Math.round((expiresAtMs - Date.now()) / 1000))}s`
    : ttlMs && settingText(ttlMs, 'ms');
  return actionDialog({
    title: version ? 'Edit value' : 'New key',
    fields,
    inputs: [suffix, draft, file?.id, base?.ts, expiresAtMs, ttlMs],
    async dryRun(signal) {
      const owner = classOf(await dataClasses(signal), key);
      try {
        return { owner, checked: await edit(key, content, base, { dry_run: true, signal }) };
      } catch (error) {
        if (!(error instanceof ApiError && error.status === 412)) throw error;
        return { owner, other: await read(key, { signal }) };
      }
    },
    effects: ({ owner, other }) =>
      other !== undefined
        ? otherVersion(other, () => setBase(other))
        : facts([
            ['Size', `${base ? `${size(base.size)} → ` : ''}${size(value?.length)}`],
            ['Class', capital(owner?.class ?? 'persistent')],
            [
              'Expires',
              expiresAtMs ? moment(expiresAtMs) : ttlMs ? `${duration(ttlMs)} after this write` : classExpiry(owner),
            ],
            ['Condition', isAvailable(owner) ? 'None, because its class merges concurrent writes' : condition],
          ]),
    pointless: ({ other }) => other !== undefined,
    command: putCommand(key, content.bytes, file?.name, ttl ? ['--ttl', ttl] : []),
    verb: 'Save',
    incomplete: !value || !key.length || ttlMs === 0,
    async run({ checked }) {
      const outcome = await replace(key, content, base, 'Saved', checked);
      replaceQuery({ key: toBase64(key), at: null });
      return outcome;
    },
  });
}
