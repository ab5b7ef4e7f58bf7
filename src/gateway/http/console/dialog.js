// Modal dialogs. An action's dialog shows the server's dry run and the equivalent command before it changes anything.
import { html, signal, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { ApiError, loginExpired } from './api.js';
import { notify, once } from './notices.js';
import { revision, useResource } from './resource.js';
import { Command, Failure, loaded, prose, symbol, typed } from './widgets.js';

/** @typedef {import('./widgets.js').Children} Children */

/** A dry run starts only after this pause, so that typing does not send a request for each character. */
const PAUSE_MS = 150;

/** The open dialog, if any. */
export const dialog = signal(/** @type {Children} */ (null));

/**
 * @template P
 * @param {(props: P) => Children} component
 * @param {P} props
 */
export function openDialog(component, props) {
  dialog.value = html`<${component} ...${props} />`;
}

/** Closes the dialog through the browser, which returns the focus to the button that opened it. */
export const closeDialog = () => document.querySelector('dialog')?.close();

/** @param {{ title: Children, children: Children }} props */
export function Dialog({ title, children }) {
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  // A modal dialog would block the login form. It is only hidden meanwhile, so that it keeps its draft.
  const isHidden = loginExpired.value;
  useLayoutEffect(() => (isHidden ? element.current?.close() : element.current?.showModal()), [isHidden]);
  function closed() {
    if (loginExpired.peek()) return;
    dialog.value = null;
    // The dialog may have found that the screen behind it is out of date.
    revision.value++;
  }
  return html`<dialog ref=${element} aria-labelledby="dialog-title" onClose=${closed}>
    <h2 id="dialog-title">${title}</h2>
    ${children}
  </dialog>`;
}

/**
 * @template T
 * @typedef {object} Action
 * @property {Children} title
 * @property {Children} [fields]
 * @property {unknown[]} [inputs] The dry run is repeated when these change.
 * @property {(cancelled: AbortSignal) => Promise<T>} dryRun Changes nothing. If it fails, the action is disabled.
 * @property {(result: T) => Children} effects
 * @property {string} command
 * @property {string} verb The label of the button.
 * @property {boolean | string} [incomplete] Whether the fields still need input, or a sentence that says what is missing.
 *   There is neither a dry run nor a command until then.
 * @property {(result: T) => boolean} [pointless] Whether the dry run found nothing to do.
 * @property {boolean} [danger]
 * @property {string} [typedName] What the user must type to confirm.
 * @property {(result: T) => Promise<import('./notices.js').Outcome | null>} run Null leaves no notice.
 */

/**
 * @template T
 * @param {Action<T>} action
 */
function ActionDialog(action) {
  const { incomplete } = action;
  const preview = useResource(
    async (signal) => {
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
      return incomplete || signal.aborted ? undefined : action.dryRun(signal);
    },
    [action.inputs, incomplete],
  );
  const [name, setName] = useState('');
  const [state, setState] = useState(/** @type {{ running?: boolean, error?: Error }} */ ({}));
  const confirmed = !action.typedName || name.trim() === action.typedName;
  const previewed =
    !incomplete && !preview.loading && !preview.error && !action.pointless?.(/** @type {T} */ (preview.data));
  const ready = confirmed && previewed && !state.running;

  async function run() {
    const own = dialog.value;
    setState({ running: true });
    try {
      const outcome = await action.run(/** @type {T} */ (preview.data));
      if (dialog.value === own) closeDialog();
      if (outcome) notify(outcome);
    } catch (caught) {
      const error = /** @type {Error} */ (caught);
      // The user may have closed the dialog while the request was in flight.
      if (dialog.value === own) setState({ error });
      else notify({ text: '', error });
    }
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    if (ready) once(run);
  }

  const missing = html`<p class="muted">${incomplete === true ? 'Fill in the fields.' : incomplete}</p>`;
  // The dry run repeats a refusal, and is more recent.
  const isRepeated = preview.error && !(state.error instanceof ApiError && state.error.outcomeUnknown);
  return html`<${Dialog} title=${action.title}>
    <form onSubmit=${submit}>
      ${action.fields}
      <section class="dry-run" aria-busy=${preview.loading}>
        <h3>Dry run</h3>
        ${incomplete ? missing : loaded(preview.error ? { ...preview, data: undefined } : preview, (result) => action.effects(/** @type {T} */ (result)))}
      </section>
      ${!incomplete && html`<section><h3>Equivalent command</h3><${Command} text=${action.command} /></section>`}
      ${
        action.typedName &&
        html`<label>Type ${action.typedName} to confirm
          <input value=${name} onInput=${typed(setName)} autocomplete="off" /></label>`
      }
      ${state.error && !isRepeated && html`<${Failure} error=${state.error} />`}
      <footer>
        <button type="button" onClick=${closeDialog}>Close</button>
        <button class=${action.danger ? 'danger' : 'primary'} disabled=${!ready}>${action.verb}</button>
      </footer>
    </form>
  <//>`;
}

/**
 * @template T
 * @param {Action<T>} action
 */
export const actionDialog = (action) => html`<${ActionDialog} ...${action} />`;

/** @typedef {{ summary: string, warnings: string[] }} DryRun */

/** @param {DryRun} result */
export const report = ({ summary, warnings }) =>
  html`<p>${prose(summary)}</p>${warnings.map((text) => html`<p>${symbol('warn')}${prose(text)}</p>`)}`;
