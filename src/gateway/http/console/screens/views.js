// The Views screen: the materialized views whose rows the user is allowed to read, and the dialogs that create and drop
// them. A view's permissions depend on its keys, so only the server can check them.
import { html, useState } from '../vendor/preact.js';
import { ApiError, get, LONG_REQUEST, send, warningsOf } from '../api.js';
import { fromText, quote, toBase64 } from '../bytes.js';
import { actionDialog, openDialog } from '../dialog.js';
import { capital, count, duration, plural } from '../format.js';
import { useResource } from '../resource.js';
import { link } from '../route.js';
import { facts, Heading, loaded, name, nameField, Panel, prose, status, table, typed } from '../widgets.js';

/**
 * @typedef {{ name: string, query: string, source: string, target: string, state: string, rows: number,
 *   age_ms: number | null, error: string | null }} View
 */

const REFRESH_MS = 2000;
const EXAMPLE = "SELECT city, count(*) AS users FROM '/user/' GROUP BY city";
/** @type {Record<string, import('../widgets.js').Level>} */
const LEVELS = { ready: 'good', stopped: 'bad' };

/** @param {string} view */
const pathOf = (view) => `views/${encodeURIComponent(view)}`;

/** @param {{ views: View[] }} props */
function CreateDialog({ views }) {
  const [view, setView] = useState('');
  const [query, setQuery] = useState('');
  const [target, setTarget] = useState('');
  return actionDialog({
    title: 'New view',
    fields: html`${nameField(view, setView)}
      <label>Query
        <textarea rows="4" spellcheck=${false} autocapitalize="none" placeholder=${EXAMPLE} value=${query}
          onInput=${typed(setQuery)} /></label>
      <label>Prefix of its rows
        <input class="mono" spellcheck=${false} autocapitalize="none" placeholder="/by-city/" value=${target}
          onInput=${typed(setTarget)} /></label>`,
    inputs: [view],
    async dryRun() {
      if (views.some((one) => one.name === view)) throw new ApiError(0, { error: `the name ${view} is taken` });
      return true;
    },
    effects: () =>
      html`<p>The prefix must have no keys, and only the view can write it afterwards. The rows are built in the
        background.</p>`,
    command: `nomad view create --into=${quote(target || 'PREFIX')} -- ${quote(view || 'NAME')} ${quote(query || 'QUERY')}`,
    verb: 'Create view',
    incomplete: !view || !query.trim() || !target,
    async run() {
      const response = await send('PUT', pathOf(view), { json: { query, target } });
      return { text: `Building the view ${view}.`, warnings: warningsOf(response) };
    },
  });
}

/** @param {{ view: string }} props */
const DropDialog = ({ view }) =>
  actionDialog({
    title: html`Drop view ${prose(view)}`,
    dryRun: (signal) => /** @type {Promise<View>} */ (get(pathOf(view), {}, signal)),
    effects: ({ rows, target }) =>
      facts([
        ['Deleted rows', count(rows)],
        ['Under', name(target)],
      ]),
    command: `nomad view drop ${quote(view)}`,
    verb: 'Drop view',
    danger: true,
    async run() {
      const response = await send('DELETE', pathOf(view), LONG_REQUEST);
      return { text: `Dropped the view ${view}.`, warnings: warningsOf(response) };
    },
  });

/** @param {View} view */
const definition = (view) =>
  html`<a class="strong" href=${link('keys', { prefix: toBase64(fromText(view.target)) })}>${prose(view.name)}</a>
    <p class="mono muted">${prose(view.query.replace(/\s*\n\s*/g, ' '))}</p>
    ${view.error && html`<p>${prose(view.error)}</p>`}`;

/** @param {View} view */
const drop = (view) =>
  html`<button type="button" class="quiet" onClick=${() => openDialog(DropDialog, { view: view.name })}>
    Drop<span class="unseen"> view ${prose(view.name)}</span></button>`;

/** @param {{ views: View[] }} list */
const viewTable = ({ views }) =>
  html`<${Panel} title="Views that you can read" note=${plural(views.length, 'view')}>${table({
    label: 'Views',
    rows: views,
    id: (view) => view.name,
    empty: 'There is no view whose rows you can read.',
    columns: [
      ['View', definition, 'wrap'],
      ['Rows under', ({ target }) => name(target), 'wider clip'],
      ['State', ({ state }) => status(LEVELS[state] ?? 'busy', capital(state))],
      ['Rows', ({ rows }) => count(rows), 'number wide'],
      ['Age', ({ age_ms }) => duration(age_ms), 'number wide'],
      ['', drop, 'actions'],
    ],
  })}<//>`;

export function Views() {
  /** @type {import('../resource.js').Resource<{ views: View[] }>} */
  const list = useResource((signal) => get('views', {}, signal), [], REFRESH_MS);
  const create = () => openDialog(CreateDialog, { views: list.data?.views ?? [] });
  return html`<${Heading} title="Views"
      note="A view keeps the result of a query up to date. Its age reaches 10 s while its source is idle.">
      <button type="button" class="primary" onClick=${create}>New view</button>
    <//>
    ${loaded(list, viewTable)}`;
}
