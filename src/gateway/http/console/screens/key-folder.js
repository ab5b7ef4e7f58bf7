// The dialog that deletes all keys with a prefix. The deletion is a job, so the cluster keeps what its undo needs.
import { html, useState } from '../vendor/preact.js';
import { call, LONG_REQUEST } from '../api.js';
import { escapeName, nomad, prefixOptions, toBase64, unescape } from '../bytes.js';
import { actionDialog, report } from '../dialog.js';
import { plural } from '../format.js';
import { typed } from '../widgets.js';
import { revert } from './jobs.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */

/**
 * @param {Bytes} key
 * @param {string} delimiter
 */
export const folderOf = (key, delimiter) => key.slice(0, key.lastIndexOf(delimiter.charCodeAt(0)) + 1);

/** @param {{ prefix: Bytes }} props */
export function FolderDialog({ prefix: first }) {
  const [text, setText] = useState(escapeName(first));
  const prefix = unescape(text) ?? new Uint8Array();
  /** @type {(dry_run: boolean, signal?: AbortSignal) => Promise<any>} */
  const remove = (dry_run, signal) =>
    call('POST', 'kv/delete-prefix', { ...LONG_REQUEST, json: { prefix_b64: toBase64(prefix), dry_run }, signal });
  return actionDialog({
    title: 'Delete a folder',
    fields: html`<label>Prefix
      <input class="mono" value=${text} onInput=${typed(setText)} autocapitalize="none" spellcheck=${false} /></label>`,
    inputs: [text],
    dryRun: (signal) => remove(true, signal),
    effects: report,
    command: nomad('kv del', [], prefixOptions(prefix)),
    verb: 'Delete keys',
    danger: true,
    incomplete: !prefix.length && (text ? 'Write a byte as \\xff, and a backslash as \\\\.' : true),
    async run() {
      const { deleted, job } = await remove(false);
      return { text: `Deleted ${plural(deleted, 'key')}.`, undo: job ? () => revert(job, 'undo') : undefined };
    },
  });
}
