// The Query screen: runs a statement of the SQL or the Cypher subset, and shows its rows. A statement never runs on its
// own, because it can read the whole cluster.
import { html, useEffect, useRef, useState } from '../vendor/preact.js';
import { announce } from '../announce.js';
import { ApiError, get, send } from '../api.js';
import { editableText, field, startsWith, toBase64 } from '../bytes.js';
import { count, moment, plural, timestampToMs } from '../format.js';
import { Drawing } from '../graph-drawing.js';
import { useResource } from '../resource.js';
import { dataClasses } from '../values.js';
import { Choice, Escaped, Failure, Heading, Panel, prose, source, table, typed } from '../widgets.js';

/**
 * @typedef {object} Result
 * @property {string[]} columns
 * @property {unknown[][]} rows
 * @property {number} [read_rows]
 * @property {number} [not_json]
 * @property {{ message: string, hint: string | null }[]} [warnings]
 * @property {string} at
 */

/** @type {Record<string, string>} */
const NOTES = {
  SQL: 'A subset of SQL over JSON values. FROM names a key prefix or a schema.',
  Cypher: 'A read-only subset of Cypher. The vertices, edges and paths of a small result are drawn.',
};
const TIMEOUT_MS = 600_000;
const CELL_MAX = 300;
/** The search for the prefix of the first statement lists at most this many folders. */
const FOLDERS_MAX = 8;

/**
 * The form, with a statement for each language. It survives a visit to another screen, but it is not stored anywhere.
 * Until the user edits the SQL statement, `firstStatement` provides it.
 * @type {Record<string, string>}
 */
let lastForm = {
  language: 'SQL',
  graph: '/graph/',
  Cypher: 'MATCH p = ()-->() RETURN p LIMIT 20',
};

/**
 * Returns a statement that works: its prefix is one that the user can read, and has no keys in the memory tier.
 * @param {AbortSignal} signal
 */
async function firstStatement(signal) {
  const [{ readable }, classes] = await Promise.all([get('browse', {}, signal), dataClasses(signal)]);
  const inMemory = classes.filter(({ options }) => options.storage === 'memory').map(({ prefix }) => prefix);
  /** @type {(entries: object[], name: string) => import('../bytes.js').Bytes[]} */
  const names = (entries, name) => entries.map((entry) => field(entry, name));
  const candidates = names(readable, 'prefix');
  let listed = 0;
  for (const prefix of candidates) {
    const text = editableText(prefix);
    if (text === null || inMemory.some((memory) => startsWith(prefix, memory))) continue;
    if (!inMemory.some((memory) => startsWith(memory, prefix))) return select(text);
    if (listed++ >= FOLDERS_MAX) continue;
    const { folders, rows } = await get('browse/keys', { prefix_b64: toBase64(prefix), delimiter: '/' }, signal);
    candidates.push(...names(folders, 'prefix'), ...names(rows, 'key'));
  }
  return select('PREFIX');
}

/** @param {string} prefix */
const select = (prefix) => `SELECT * FROM '${prefix.replaceAll("'", "''")}' LIMIT 100`;

/**
 * Keeps the digits of a number that JavaScript would print differently, in browsers that reveal them.
 * @param {string} _name
 * @param {unknown} value
 * @param {{ source?: string }} [context]
 */
function exact(_name, value, context) {
  const digits = typeof value === 'number' && context?.source;
  return digits && digits !== String(value) ? /** @type {any} */ (JSON).rawJSON(digits) : value;
}

/** @param {unknown} value */
const isNumber = (value) => typeof value === 'number' || /** @type {any} */ (JSON).isRawJSON?.(value);

/**
 * The whole text is rendered only while the cell is open, because a result can have many long cells.
 * @param {{ text: string, children: unknown }} props
 */
function LongCell({ text, children }) {
  const [isOpen, setOpen] = useState(false);
  /** @param {Event} event */
  const toggle = (event) => setOpen(/** @type {HTMLDetailsElement} */ (event.target).open);
  return html`<details onToggle=${toggle}><summary>${children}</summary>${isOpen && source('Value', text)}</details>`;
}

/** @param {unknown} value */
function cell(value) {
  if (value === null) return html`<span class="muted">NULL</span>`;
  const text = typeof value === 'string' ? value : JSON.stringify(value);
  const start = html`<span class="mono"><${Escaped} data=${text} keep=${'\\'} max=${CELL_MAX} isName /></span>`;
  return text.length > CELL_MAX ? html`<${LongCell} text=${text}>${start}<//>` : start;
}

/** @param {Result} result */
function summary({ rows, read_rows: read, not_json: notJson, warnings, at }) {
  const skipped = notJson ? `; ${count(notJson)} not JSON` : '';
  const warned = warnings?.length ? `; ${plural(warnings.length, 'warning')}` : '';
  const cost = read === undefined ? '' : `; ${count(read)} read`;
  return `${plural(rows.length, 'row')}${cost}, as of ${moment(timestampToMs(at))}${skipped}${warned}`;
}

/** @param {{ result: Result }} props */
function Rows({ result }) {
  const { columns, rows } = result;
  /** @type {import('../widgets.js').Column<unknown[]>[]} */
  const shown = columns.map((name, at) => {
    const isNumeric = rows.every((row) => row[at] === null || isNumber(row[at]));
    return [name, (row) => cell(row[at]), isNumeric ? 'number' : ''];
  });
  return html`<${Panel} title="Result" note=${summary(result)}>
    ${result.warnings?.map(
      ({ message, hint }) => html`<p class="warn">Warning: ${prose(hint ? `${message}; ${hint}` : message)}</p>`,
    )}
    <div class="result" role="region" aria-label="Rows" tabindex="0">
      ${table({ label: 'Result', columns: shown, rows, empty: 'No row matches.' })}
    </div>
  <//>`;
}

export function Query() {
  const [form, setForm] = useState(lastForm);
  const first = useResource((signal) => firstStatement(signal).catch(() => select('')), []);
  const { language, graph, [form.language]: text = first.data ?? '' } = form;
  const isCypher = language === 'Cypher';
  const [outcome, setOutcome] = useState(/** @type {{ result?: Result, error?: Error, running?: true }} */ ({}));
  const request = useRef(new AbortController());
  useEffect(() => () => request.current.abort(), []);
  lastForm = form;
  /** @param {string} field */
  const set = (field) => (/** @type {string} */ value) => setForm((old) => ({ ...old, [field]: value }));

  /** @param {string} query */
  async function run(query) {
    request.current.abort();
    const { signal } = (request.current = new AbortController());
    setOutcome({ running: true });
    try {
      const options = { json: { query }, signal, timeoutMs: TIMEOUT_MS };
      const response = await (isCypher
        ? send('POST', 'graph/query', { ...options, query: { graph } })
        : send('POST', 'query', options));
      const result = JSON.parse(await response.text(), exact);
      setOutcome({ result });
      announce(summary(result));
    } catch (error) {
      // A query changes nothing, whatever happened to the request.
      if (error instanceof ApiError) error.outcomeUnknown = false;
      if (!signal.aborted) setOutcome({ error: /** @type {Error} */ (error) });
    }
  }

  const explain = () => run(text.replace(/^(\s*explain\b)?/i, 'EXPLAIN '));

  function cancel() {
    request.current.abort();
    setOutcome({});
  }

  /** @param {string} chosen */
  function choose(chosen) {
    cancel();
    set('language')(chosen);
  }

  /** @param {KeyboardEvent} event */
  const runOnControlEnter = (event) => event.key === 'Enter' && (event.ctrlKey || event.metaKey) && run(text);

  return html`<${Heading} title="Query" note=${NOTES[language]}>
      <${Choice} label="Language" options=${Object.keys(NOTES)} value=${language} choose=${choose} />
    <//>
    <div class="statement">
      ${
        isCypher &&
        html`<label>
          Prefix of the graph
          <input class="mono" spellcheck=${false} autocapitalize="none" value=${graph} onInput=${typed(set('graph'))} />
        </label>`
      }
      <label>
        Statement
        <textarea rows="5" spellcheck=${false} autocapitalize="none" value=${text}
          onInput=${typed(set(language))} onKeyDown=${runOnControlEnter} />
      </label>
      <div class="tools">
        <button type="button" class="primary" title="Ctrl+Enter" onClick=${() => run(text)}>Run</button>
        ${!isCypher && html`<button type="button" onClick=${explain}>Explain</button>`}
        ${outcome.running && html`<button type="button" onClick=${cancel}>Cancel</button>`}
        ${first.loading && html`<span class="muted late">Loading…</span>`}
        <span class="muted" role="status">${outcome.running && 'Running…'}</span>
      </div>
      ${outcome.error && html`<${Failure} error=${outcome.error} />`}
      ${outcome.result && isCypher && html`<${Drawing} rows=${outcome.result.rows} />`}
      ${outcome.result && html`<${Rows} result=${outcome.result} />`}
    </div>`;
}
