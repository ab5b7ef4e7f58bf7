// What the dialogs of the screens that load on their first use have in common.
import { html } from '../vendor/preact.js';
import { call, send, warningsOf } from '../api.js';
import { actionDialog, report } from '../dialog.js';
import { symbol } from '../widgets.js';

/** @typedef {import('../dialog.js').DryRun} DryRun */
/** @typedef {import('../dialog.js').Action<DryRun>} Action */

/**
 * The dialog for a request whose query accepts `dry_run`. Unless the action has its own `run`, it sends the request, and
 * `done` returns the text of the notice.
 * @param {[method: string, path: string, options?: import('../api.js').Options]} request
 * @param {Omit<Action, 'dryRun' | 'effects' | 'run'> & Partial<Action> & { done?: () => string }} action
 */
export const requestDialog = ([method, path, options], action) =>
  actionDialog({
    inputs: [path, options],
    dryRun: (signal) => call(method, path, { ...options, query: { ...options?.query, dry_run: true }, signal }),
    effects: report,
    async run() {
      const warnings = warningsOf(await send(method, path, options));
      return { text: action.done?.() ?? '', warnings };
    },
    ...action,
  });

/**
 * Shows what another client has written since a draft was begun.
 * @param {string} text
 * @param {import('../widgets.js').Children} other
 * @param {(() => void) | null} accept Makes the draft replace that version.
 */
export const conflict = (text, other, accept) =>
  html`<p role="alert">${symbol('warn')}${text}</p>${other}
    ${accept && html`<div><button type="button" onClick=${accept}>Keep my draft</button></div>`}`;
