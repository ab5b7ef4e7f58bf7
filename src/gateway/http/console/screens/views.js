// The Views screen: the materialized views whose rows the user is allowed to read, and the dialogs that create and drop
// them. A view's permissions depend on its keys, so only the server can check them.
import { html, useState } from '../vendor/preact.js';
import { get, LONG_REQUEST } from '../api.js';
import { fromText, nomad, toBase64 } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { capital, count, duration, plural } from '../format.js';
import { useResource } from '../resource.js';
import { link } from '../route.js';
import { Heading, loaded, name, nameField, Panel, prose, status, table, typed } from '../widgets.js';
import { requestDialog } from './request-dialog.js';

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

function CreateDialog() {
  const [view, setView] = useState('');
  const [query, setQuery] = useState('');
  const [target, setTarget] = useState('');
  return requestDialog(['PUT', pathOf(view), { json: { query, target } }], {
    title: 'New view',
    fields: html`${nameField(view, setView)}
      <label>Query
        <textarea rows="4" spellcheck=${false} autocapitalize="none" placeholder=${EXAMPLE} value=${query}
          onInput=${typed(setQuery)} /></label>
      <label>Prefix of its rows
        <input class="mono" spellcheck=${false} autocapitalize="none" placeholder="/by-city/" value=${target}
          onInput=${typed(setTarget)} /></label>`,
    command: nomad('view create', [view, query], [`--into=${target}`]),
    verb: 'Create view',
    incomplete: !view || !query.trim() || !target,
    done: () => `Building the view ${view}.`,
  });
}

/** @param {{ view: string }} props */
const DropDialog = ({ view }) =>
  requestDialog(['DELETE', pathOf(view), LONG_REQUEST], {
    title: html`Drop view ${prose(view)}`,
    command: nomad('view drop', [view]),
    verb: 'Drop view',
    danger: true,
    done: () => `Dropped the view ${view}.`,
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
  const create = () => openDialog(CreateDialog, {});
  return html`<${Heading} title="Views"
      note="A view keeps the result of a query up to date. Its age reaches 10 s while its source is idle.">
      <button type="button" class="primary" onClick=${create}>New view</button>
    <//>
    ${loaded(list, viewTable)}`;
}
