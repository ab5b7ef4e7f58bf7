// The Settings screen: the cluster's settings, and who changed them. A change is conditional on the value that the user
// saw, and can be undone.
import { html, useState } from '../vendor/preact.js';
import { settingDialog } from '../actions.js';
import { get } from '../api.js';
import { nomad } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { capital, NONE, plural, settingText } from '../format.js';
import { useResource } from '../resource.js';
import { route } from '../route.js';
import { Guarded, Missing } from '../session.js';
import { Filter, Heading, loaded, matches, Panel, prose, table, time, typed } from '../widgets.js';

/**
 * @typedef {{ name: string, value: number, text: string, default: number, unit: string, doc: string,
 *   allowed: string }} Setting
 * @typedef {{ ts: string, at_ms: number, name: string, old: string | null, new: string | null,
 *   user: string | null }} Change
 */

const REFRESH_MS = 5000;

/** @param {Setting} setting */
const acceptsAuto = (setting) => setting.allowed.startsWith('auto');

/** @param {Setting} setting */
const defaultText = (setting) => (acceptsAuto(setting) ? 'auto' : settingText(setting.default, setting.unit));

/** @param {Setting} setting */
const isChanged = (setting) => (acceptsAuto(setting) ? setting.text !== 'auto' : setting.value !== setting.default);

/** @param {{ setting: Setting }} props */
function SettingDialog({ setting }) {
  const [draft, setDraft] = useState(setting.text);
  const value = draft.trim() || null;
  return settingDialog(setting.name, value, {
    title: html`Change ${prose(setting.name)}`,
    fields: html`<p>${prose(capital(setting.doc))}.</p>
      <label>Value
        <input class="mono" autofocus autocapitalize="none" spellcheck=${false} placeholder=${defaultText(setting)}
          aria-describedby="allowed" value=${draft} onInput=${typed(setDraft)} /></label>
      <p id="allowed" class="muted">Allowed: ${prose(setting.allowed)}. Leave it empty to restore the default.</p>`,
    command: value ? nomad('config set', [setting.name, value]) : nomad('config reset', [setting.name]),
    verb: 'Save',
    incomplete: value === setting.text && 'Enter another value.',
  });
}

/** @param {Setting} setting */
const current = (setting) =>
  isChanged(setting)
    ? html`<span class="strong">${prose(setting.text)}</span><span class="unseen"> (changed)</span>`
    : prose(setting.text);

/** @param {Setting} setting */
const edit = (setting) =>
  html`<${Guarded} needs="config" kind="quiet" subject=${prose(setting.name)}
    run=${() => openDialog(SettingDialog, { setting })}>Change<//>`;

/** @param {{ settings: Setting[] }} props */
function Values({ settings }) {
  const [filter, setFilter] = useState(route.value.query.get('filter') ?? '');
  const note = `${plural(settings.length, 'setting')}, ${settings.filter(isChanged).length} changed`;
  return html`<${Panel} title="Values" note=${note}
    tools=${html`<${Filter} label="Filter" value=${filter} set=${setFilter} />`}>${table({
      label: 'Settings',
      rows: settings
        .filter(({ name, doc }) => matches(filter, [name, doc]))
        .sort((a, b) => Number(isChanged(b)) - Number(isChanged(a))),
      id: ({ name }) => name,
      empty: 'No setting matches.',
      columns: [
        [
          'Setting',
          ({ name, doc }) => html`<span class="mono">${prose(name)}</span><p class="muted small">${prose(doc)}</p>`,
          'wrap',
        ],
        ['Value', current, 'number clip'],
        ['Default', defaultText, 'number wide muted'],
        ['', edit, 'actions'],
      ],
    })}<//>`;
}

/** @param {{ changes: Change[] }} history */
const changeTable = ({ changes }) =>
  table({
    label: 'Changes of settings',
    rows: changes,
    first: 10,
    empty: 'No setting has been changed.',
    columns: [
      ['Time', ({ at_ms }) => time(at_ms), 'muted narrowest'],
      ['Change', (one) => prose(`${one.name}: ${one.old ?? 'default'} → ${one.new ?? 'default'}`), 'wrap'],
      ['User', ({ user }) => prose(user ?? NONE), 'clip muted'],
    ],
  });

export function Settings() {
  /** @type {import('../resource.js').Resource<{ settings: Setting[] }>} */
  const list = useResource((signal) => get('config', {}, signal), [], REFRESH_MS);
  const history = useResource((signal) => get('config/history', {}, signal), [], REFRESH_MS);
  return html`<${Heading} title="Settings" note="These apply to the whole cluster. Changed settings come first." />
    <${Missing} permission="config" consequence="The settings cannot be changed." />
    ${loaded(list, ({ settings }) => html`<${Values} settings=${settings} />`)}
    <${Panel} title="Recent changes">${loaded(history, changeTable)}<//>`;
}
