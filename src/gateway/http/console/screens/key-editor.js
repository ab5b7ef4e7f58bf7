// The dialog that creates or edits a key. A value is edited as text, as hexadecimal digits or as a file, and never in
// its escaped form.
import { html, useState } from '../vendor/preact.js';
import { ApiError } from '../api.js';
import { editableText, fromHex, fromText, hex, keyCommand, toBase64 } from '../bytes.js';
import { actionDialog } from '../dialog.js';
import { capital, duration, moment, size } from '../format.js';
import { replaceQuery } from '../route.js';
import { classOf, dataClasses, isAvailable, read, replace } from '../values.js';
import { Choice, facts, name, typed } from '../widgets.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {import('../values.js').Version} Version */

const VALUE_MAX = 16 << 20;
/** A longer value appears in the command as a file. */
const INLINE_MAX = 120;

/** @param {Bytes} bytes */
const hexText = (bytes) => Array.from(bytes, hex).join(' ');

/**
 * @param {Bytes} key
 * @param {Bytes | null} value
 * @param {string[]} options
 */
function putCommand(key, value, options) {
  if (!value || value.length > INLINE_MAX) return keyCommand('kv put', key, [...options, '--file', 'value.bin']);
  const text = editableText(value);
  if (text !== null && !/^-$|[\n\t\\]/.test(text)) return keyCommand('kv put', key, options, [text]);
  const octal = Array.from(value, (byte) => `\\${byte.toString(8).padStart(3, '0')}`).join('');
  return `printf '${octal}' | ${keyCommand('kv put', key, options, ['-'])}`;
}

/**
 * Throws unless the key still has this version, or is absent if there is none.
 * @param {Bytes} key
 * @param {Version | null} version
 * @param {AbortSignal} signal
 */
export async function assertUnchanged(key, version, signal) {
  if ((await read(key, { signal }))?.ts === version?.ts) return true;
  const error = version ? 'the key has changed since you opened it' : 'this key already exists';
  throw new ApiError(0, { error, try: 'Close this dialog to see the current value.' });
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
 * @param {{ stem: Bytes, version: Version | null, refusal?: (key: Bytes) => string | undefined }} props
 */
export function KeyEditor({ stem, version, refusal }) {
  const [draft, setDraft] = useState(() => {
    if (version && version.bytes.length < version.size) return { format: 'File', text: '' };
    const text = version ? editableText(version.bytes) : '';
    return text === null && version
      ? { format: 'Hex', text: hexText(version.bytes) }
      : { format: 'Text', text: text ?? '' };
  });
  const [file, setFile] = useState(/** @type {Bytes | null} */ (null));
  const [suffix, setSuffix] = useState('');
  const [complaint, setComplaint] = useState('');
  const key = Uint8Array.from([...stem, ...fromText(suffix)]);
  const value = draft.format === 'File' ? file : draft.format === 'Hex' ? fromHex(draft.text) : fromText(draft.text);
  const expiresAtMs = version?.expiresAtMs ?? null;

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
    setFile(chosen && !tooLarge ? new Uint8Array(await chosen.arrayBuffer()) : null);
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
    ${problem && html`<p class="bad" role="alert">${problem}</p>`}`;

  const condition = version ? 'The key is unchanged' : 'The key is absent';
  return actionDialog({
    title: version ? 'Edit value' : 'New key',
    fields,
    inputs: [toBase64(key)],
    async dryRun(signal) {
      const error = key.length && refusal?.(key);
      if (error) throw new ApiError(0, { error });
      const [classes] = await Promise.all([dataClasses(signal), key.length && assertUnchanged(key, version, signal)]);
      return { owner: classOf(classes, key) };
    },
    effects: ({ owner }) =>
      facts([
        ['Size', `${version ? `${size(version.size)} → ` : ''}${size(value?.length)}`],
        ['Class', capital(owner?.class ?? 'persistent')],
        ['Expires', expiresAtMs ? `${moment(expiresAtMs)}, as before` : classExpiry(owner)],
        ['Condition', isAvailable(owner) ? 'None, because its class merges concurrent writes' : condition],
      ]),
    command: putCommand(key, value, expiresAtMs ? ['--ttl', duration(expiresAtMs - Date.now()).replace(' ', '')] : []),
    verb: 'Save',
    incomplete: !value || !key.length,
    async run() {
      const outcome = await replace(key, { bytes: /** @type {Bytes} */ (value), expiresAtMs }, version, 'Saved');
      replaceQuery({ key: toBase64(key), at: null });
      return outcome;
    },
  });
}
