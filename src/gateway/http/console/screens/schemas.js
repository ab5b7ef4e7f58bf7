// The Schemas screen: the schemas that the user is allowed to see, their versions and indexes, and the dialogs that
// apply, check and remove them.
import { html, useState } from '../vendor/preact.js';
import { ApiError, call, get, LONG_REQUEST, send, warningsOf } from '../api.js';
import { fromText, nomad, quote, toBase64 } from '../bytes.js';
import { actionDialog, closeDialog, Dialog, openDialog } from '../dialog.js';
import { capital, count, NONE, plural } from '../format.js';
import { useResource } from '../resource.js';
import { link, replaceQuery, route } from '../route.js';
import { Guarded } from '../session.js';
import { Command, facts, Heading, loaded, name, Panel, prose, source, status, table, time, typed } from '../widgets.js';
import { conflict, requestDialog } from './request-dialog.js';

/**
 * @typedef {{ label: string | null, field: string, unique: boolean, ready: boolean }} Index
 * @typedef {{ name: string, prefix: string, version: number, kind: string, state: string, author: string | null,
 *   applied_at_ms: number, indexes: Index[], text: string }} Schema
 * @typedef {{ schema: Schema, new_version: boolean,
 *   changes: { subject: string, change: string, requires: string }[] }} Preview
 * @typedef {{ rows: number, index_entries: number, invalid_rows: number, wrong_entries: number,
 *   examples: string[] }} Report
 */

const REFRESH_MS = 5000;
const EXAMPLE = JSON.stringify(
  { title: 'person', 'x-prefix': '/person/', properties: { email: { type: 'string', 'x-unique': true } } },
  null,
  2,
);

/** @param {string} schema */
const pathOf = (schema) => `schemas/${encodeURIComponent(schema)}`;

/** @param {Schema} schema */
const state = (schema) => status(schema.state === 'ready' ? 'good' : 'busy', capital(schema.state));

/** @param {Schema} schema */
const keysLink = ({ prefix }) =>
  html`<a href=${link('keys', { prefix: toBase64(fromText(prefix)) })}>${name(prefix)}</a>`;

/** @param {Index} index */
const indexName = ({ label, field }) => (label ? `${label}.${field}` : field);

/** @param {string} text */
function titleOf(text) {
  const title = JSON.parse(text)?.title;
  if (typeof title !== 'string' || !title) throw new Error('the schema needs a title, which is its name');
  return title.toLowerCase();
}

/** @param {Preview} preview */
const differences = ({ schema, changes, new_version }) =>
  html`<p>${prose(schema.name)} ${new_version ? 'would be' : 'is already'} at version ${schema.version}.</p>
    ${changes.map(
      ({ subject, change, requires }) =>
        html`<p>${prose(`${subject}: ${change}`)} <span class="muted">Requires ${requires}.</span></p>`,
    )}`;

/**
 * Creates a schema, or the version that follows `base`.
 * @param {{ base?: Schema }} props
 */
function ApplyDialog({ base }) {
  const [text, setText] = useState(base?.text ?? EXAMPLE);
  // The dry run can read every row, so it does not follow each keystroke.
  const [checked, setChecked] = useState(/** @type {string | null} */ (null));
  const [if_version, setVersion] = useState(base?.version ?? 0);
  const path = () => pathOf(base?.name ?? titleOf(text));
  /** @type {(dry_run: boolean, signal?: AbortSignal) => Promise<Response>} */
  const apply = (dry_run, signal) =>
    send('PUT', path(), {
      ...LONG_REQUEST,
      query: { if_version, dry_run },
      body: text,
      signal,
    });
  return actionDialog({
    title: base ? html`Edit schema ${prose(base.name)}` : 'New schema',
    fields: html`<label>JSON Schema
        <textarea rows="12" spellcheck=${false} autocapitalize="none" value=${text} onInput=${typed(setText)} /></label>
      <div><button type="button" onClick=${() => setChecked(text)}>Run the dry run</button></div>`,
    inputs: [checked, if_version],
    incomplete: checked !== text && 'It checks the existing rows, and changes nothing.',
    /** @returns {Promise<Preview & { other?: Schema }>} */
    async dryRun(signal) {
      try {
        return await (await apply(true, signal)).json();
      } catch (error) {
        const other = error instanceof ApiError && error.code === 'conflict' && (await get(path(), {}, signal));
        if (!other || other.version === if_version) throw error;
        return { schema: other, new_version: false, changes: [], other };
      }
    },
    effects: ({ other, ...preview }) =>
      other
        ? conflict(`The schema is at version ${other.version} now.`, source('Current schema', other.text), () =>
            setVersion(other.version),
          )
        : differences(preview),
    pointless: ({ other }) => !!other,
    command: `printf %s ${quote(text)} | nomad schema apply - --if-version ${if_version}`,
    verb: 'Apply',
    async run() {
      const response = await apply(false);
      /** @type {Preview} */
      const { schema } = await response.json();
      replaceQuery({ name: schema.name });
      return { text: `The schema ${schema.name} is at version ${schema.version}.`, warnings: warningsOf(response) };
    },
  });
}

/** @param {Report} report */
const findings = ({ rows, index_entries, invalid_rows, wrong_entries, examples }) =>
  html`<p>${invalid_rows || wrong_entries ? status('bad', 'Problems found') : status('good', 'No problems')}</p>
    ${facts([
      ['Rows', count(rows)],
      ['Invalid rows', count(invalid_rows)],
      ['Index entries', count(index_entries)],
      ['Wrong entries', count(wrong_entries)],
    ])}
    ${examples.map((example) => html`<p>${prose(example)}</p>`)}`;

/** @param {{ schema: Schema }} props */
function CheckDialog({ schema }) {
  const report = useResource((signal) => call('POST', `${pathOf(schema.name)}/check`, { ...LONG_REQUEST, signal }), []);
  return html`<${Dialog} title=${html`Check of ${prose(schema.name)}`}>
    <div class="stack">
      <section aria-live="polite">${loaded(report, findings)}</section>
      <${Command} text=${nomad('schema check', [schema.name])} />
      <footer><button type="button" onClick=${closeDialog}>Close</button></footer>
    </div>
  <//>`;
}

/** @param {{ schema: Schema }} props */
const RemoveDialog = ({ schema }) =>
  requestDialog(['DELETE', pathOf(schema.name), { ...LONG_REQUEST, query: { if_version: schema.version } }], {
    title: html`Remove schema ${prose(schema.name)}`,
    command: nomad('schema rm', [schema.name]),
    verb: 'Remove',
    danger: true,
    done() {
      replaceQuery({ name: null });
      return `Removed the schema ${schema.name}.`;
    },
  });

/** @param {{ schema: Schema }} props */
function Definition({ schema }) {
  /** @type {import('../resource.js').Resource<{ schemas: Schema[] }>} */
  const stored = useResource((signal) => get(`${pathOf(schema.name)}/versions`, {}, signal), [schema.version]);
  const [chosen, choose] = useState('');
  const versions = stored.data?.schemas.toReversed() ?? [schema];
  const shown = versions.find(({ version }) => String(version) === chosen) ?? schema;
  const tools = html`<select aria-label="Version" value=${shown.version} onChange=${typed(choose)}>
    ${versions.map(({ version }) => html`<option value=${version}>Version ${version}</option>`)}</select>`;
  const note = html`applied ${time(shown.applied_at_ms)}${shown.author && html` by ${prose(shown.author)}`}`;
  return html`<${Panel} title="Definition" note=${note} tools=${tools}>
    ${loaded(stored, () => null)}
    <div class="padded">${source('JSON Schema', shown.text)}</div>
  <//>`;
}

/** @param {Schema} schema */
const details = (schema) =>
  html`<${Heading}
      title=${html`<a href=${link('schemas')}>Schemas</a> <span class="muted">/</span> ${prose(schema.name)}`}>
      <button type="button" onClick=${() => openDialog(CheckDialog, { schema })}>Check</button>
      <${Guarded} needs="config" run=${() => openDialog(ApplyDialog, { base: schema })}>Edit<//>
      <${Guarded} needs="config" run=${() => openDialog(RemoveDialog, { schema })}>Remove<//>
    <//>
    <div class="panel summary">${facts([
      ['State', state(schema)],
      ['Prefix', keysLink(schema)],
      ['Describes', schema.kind === 'graph' ? 'A graph' : 'Rows'],
      ['Version', schema.version],
    ])}</div>
    <${Panel} title="Indexes">${table({
      label: 'Indexes',
      rows: schema.indexes,
      empty: 'The schema has no indexes.',
      columns: [
        ['Field', (index) => name(indexName(index)), 'wrap'],
        ['Unique', ({ unique }) => (unique ? 'Yes' : 'No')],
        ['State', ({ ready }) => (ready ? status('good', 'Ready') : status('busy', 'Building'))],
      ],
    })}<//>
    <${Definition} key=${schema.name} schema=${schema} />`;

/** @param {{ schemas: Schema[] }} list */
const schemaTable = ({ schemas }) =>
  html`<${Panel} title="Schemas that you can see" note=${plural(schemas.length, 'schema')}>${table({
    label: 'Schemas',
    rows: schemas,
    id: (schema) => schema.name,
    empty: 'No schema describes keys that you can read or write.',
    columns: [
      [
        'Name',
        (one) => html`<a class="strong" href=${link('schemas', { name: one.name })}>${prose(one.name)}</a>`,
        'clip',
      ],
      ['Prefix', ({ prefix }) => name(prefix), 'wrap'],
      ['State', state],
      ['Version', ({ version }) => version, 'number wide'],
      ['Indexes', ({ indexes }) => prose(indexes.map(indexName).join(', ') || NONE), 'wider clip muted'],
      ['Applied', (schema) => time(schema.applied_at_ms), 'wider number'],
    ],
  })}<//>`;

export function Schemas() {
  /** @type {import('../resource.js').Resource<{ schemas: Schema[] }>} */
  const list = useResource((signal) => get('schemas', {}, signal), [], REFRESH_MS);
  // Only a name from the list reaches a request, so a crafted link cannot choose its path.
  const selected = list.data?.schemas.find((schema) => schema.name === route.value.query.get('name'));
  if (selected) return html`${details(selected)}${loaded(list, () => null)}`;
  return html`<${Heading} title="Schemas" note="A schema validates and indexes the JSON values under a prefix.">
      <${Guarded} needs="config" kind="primary" run=${() => openDialog(ApplyDialog, {})}>New schema<//>
    <//>
    ${loaded(list, schemaTable)}`;
}
