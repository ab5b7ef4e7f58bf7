// Modal dialogs. An action's dialog shows a dry run and the equivalent command before it changes anything.
import { html, signal, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { notify } from './notices.js';
import { revision, useResource } from './resource.js';
import { Command, Failure, loaded, typed } from './widgets.js';

/** @typedef {import('./widgets.js').Children} Children */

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
  useLayoutEffect(() => element.current?.showModal(), []);
  return html`<dialog ref=${element} aria-labelledby="dialog-title" onClose=${() => (dialog.value = null)}>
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
 * @property {boolean} [incomplete] Whether the fields still need input.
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
  const preview = useResource(action.dryRun, action.inputs ?? []);
  const [name, setName] = useState('');
  const [state, setState] = useState(/** @type {{ running?: boolean, error?: Error }} */ ({}));
  const confirmed = !action.typedName || name.trim() === action.typedName;
  const previewed = !preview.loading && !preview.error && !action.pointless?.(/** @type {T} */ (preview.data));
  const ready = confirmed && previewed && !action.incomplete && !state.running;

  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    if (!ready) return;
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
    revision.value++;
  }

  return html`<${Dialog} title=${action.title}>
    <form onSubmit=${submit}>
      ${action.fields}
      <section class="dry-run" aria-busy=${preview.loading}>
        <h3>Dry run</h3>
        ${loaded(preview, action.effects)}
      </section>
      <section><h3>Equivalent command</h3><${Command} text=${action.command} /></section>
      ${
        action.typedName &&
        html`<label>Type ${action.typedName} to confirm
          <input value=${name} onInput=${typed(setName)} autocomplete="off" /></label>`
      }
      ${state.error && html`<${Failure} error=${state.error} />`}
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
