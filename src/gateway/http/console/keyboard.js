// The keyboard shortcuts, which are those of `nomad top`. The user can disable them (WCAG 2.1.4).
import { html } from './vendor/preact.js';
import { announce } from './announce.js';
import { loginExpired } from './api.js';
import { closeDialog, Dialog, dialog, openDialog } from './dialog.js';
import { shortcuts, theme } from './preferences.js';
import { frozen } from './resource.js';
import { link, replaceQuery, route } from './route.js';
import { TABS } from './screens.js';
import { Choice } from './widgets.js';

/** @type {[string[], string][]} */
const KEYS = [
  [['1', '9'], 'Choose a screen'],
  [['j', 'k', '↓', '↑'], 'Select a row'],
  [['Enter'], 'Open the selected row'],
  [['Esc'], 'Leave a field, or go back'],
  [['/'], 'Filter or search'],
  [['Space'], 'Freeze or resume the display'],
  [['u'], 'Undo the last action'],
  [['?'], 'Show this list'],
];

export function Preferences() {
  const toggle = () => (shortcuts.value = shortcuts.value === 'on' ? 'off' : 'on');
  return html`<${Dialog} title="Preferences and shortcuts">
    <div class="stack">
      <section>
        <h3>Theme</h3>
        <${Choice} label="Theme" options=${['System', 'Light', 'Dark']}
          value=${theme.value[0].toUpperCase() + theme.value.slice(1)}
          choose=${(/** @type {string} */ name) => (theme.value = name.toLowerCase())} />
      </section>
      <section>
        <h3>Keyboard</h3>
        <label class="inline"><input type="checkbox" checked=${shortcuts.value === 'on'} onChange=${toggle} />
          Enable shortcuts</label>
        <table aria-label="Shortcuts">
          <tbody>
            ${KEYS.map(([keys, effect]) => {
              const caps = keys.map((key) => html`${key === '9' && '– '}<kbd>${key}</kbd>`);
              return html`<tr><td>${caps}</td><td class="wrap">${effect}</td></tr>`;
            })}
          </tbody>
        </table>
      </section>
      <footer><a class="button" href="docs">API reference</a><button type="button" onClick=${closeDialog}>
        Close</button></footer>
    </div>
  <//>`;
}

export function toggleFrozen() {
  frozen.value = !frozen.value;
  announce(frozen.value ? 'The display is frozen.' : 'The display is live.');
}

/** @param {string} selector */
const find = (selector) => /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);

/** @param {number} by */
function step(by) {
  const rows = find('main [data-row]').filter((row) => row.offsetParent);
  const at = rows.findIndex((row) => row.contains(document.activeElement));
  rows[Math.max(0, Math.min(rows.length - 1, at < 0 ? 0 : at + by))]?.focus();
}

/** @param {HTMLElement} row */
function open(row) {
  /** @type {HTMLElement | null} */
  const control = row.querySelector('[data-open]') ?? row.querySelector('a');
  control?.click();
}

function back() {
  const { screen, id, query } = route.value;
  if (id) location.hash = link(screen);
  else if (query.has('key') || query.has('name')) replaceQuery({ key: null, name: null });
}

/**
 * Returns the shortcut's action, unless the key has its own meaning for the focused element.
 * @param {string} key
 * @param {HTMLElement} target
 * @returns {(() => unknown) | undefined}
 */
function actionFor(key, target) {
  if (target.matches('input, textarea, select')) {
    if (key === 'Escape' && !(/** @type {HTMLInputElement} */ (target).value)) return () => target.blur();
    return target.matches('[data-filter]') && ['Enter', 'ArrowDown'].includes(key) ? () => step(1) : undefined;
  }
  // Outside a list, the arrow keys scroll.
  const inRow = target.closest('[data-row]');
  if (key === 'j' || (key === 'ArrowDown' && inRow)) return () => step(1);
  if (key === 'k' || (key === 'ArrowUp' && inRow)) return () => step(-1);
  if (key === 'Enter' && target.matches('tr')) return () => open(target);
  if (key === ' ' && !target.matches('button, summary, [tabindex="0"]')) return toggleFrozen;
  if (key === '/') return () => find('[data-filter]')[0]?.focus();
  if (key === 'u') return () => find('[data-undo]').at(-1)?.click();
  if (key === '?') return () => openDialog(Preferences, {});
  if (key === 'Escape') return back;
  const screen = TABS[Number(key) - 1];
  return screen ? () => (location.hash = link(screen)) : undefined;
}

/** @param {KeyboardEvent} event */
export function handleKey(event) {
  if (shortcuts.value !== 'on' || dialog.value || event.ctrlKey || event.metaKey || event.altKey) return;
  if (loginExpired.value) return;
  // A held key must not undo one action after another.
  if (event.repeat && event.key === 'u') return;
  const action = actionFor(event.key, /** @type {HTMLElement} */ (event.target));
  if (!action) return;
  event.preventDefault();
  action();
}
