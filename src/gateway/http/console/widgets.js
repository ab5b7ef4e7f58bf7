// The components that all screens share. Data enters the page only as text nodes and attribute values.
import { html, useId, useState } from './vendor/preact.js';
import { announce } from './announce.js';
import { ApiError } from './api.js';
import { escape, runs } from './bytes.js';
import { count, moment, plural } from './format.js';

/** @typedef {import('preact').ComponentChildren} Children */
/** @typedef {'good' | 'busy' | 'warn' | 'bad' | 'idle'} Level */

/** Beyond this many runs, escape sequences are not highlighted, because each highlight is an element. */
const RUNS_MAX = 1000;
/** How many rows a table shows at first, and adds with each click. */
const PAGE_ROWS = 200;

// U+FE0E asks for the text form of characters that also exist as emoji.
const SYMBOLS = { good: '●', busy: '▶\ufe0e', warn: '▲', bad: '✖\ufe0e', idle: '○' };

/**
 * Untrusted text or bytes, with special characters escaped, and isolated from the direction of the text around it.
 * @param {{ data: import('./bytes.js').Bytes | string, max?: number, keep?: string, isName?: boolean }} props
 */
export function Escaped({ data, max = Infinity, keep, isName }) {
  const pieces = runs(data.slice(0, max), keep, isName);
  const content =
    pieces.length > RUNS_MAX
      ? pieces.map((run) => run.text).join('')
      : pieces.map((run) => (run.escaped ? html`<span class="escape">${run.text}</span>` : run.text));
  return html`<bdi dir="ltr">${content}${data.length > max && '…'}</bdi>`;
}

/**
 * A sentence from the server, in which keys are already escaped.
 * @param {string} text
 */
export const prose = (text) => html`<${Escaped} data=${text} keep=${'\\'} max=${600} />`;

/**
 * A key, a prefix or an element, in which every byte can be told from the display.
 * @param {import('./bytes.js').Bytes | string} data
 */
export const name = (data, max = 200) => html`<span class="mono"><${Escaped} data=${data} max=${max} isName /></span>`;

/**
 * Text of several lines, in a box that scrolls.
 * @param {string} label
 * @param {string} text
 */
export const source = (label, text) =>
  html`<pre class="value-text" tabindex="0" role="group" aria-label=${label}>
    <${Escaped} data=${text} keep=${'\r\n\t\\'} /></pre>`;

/** @param {Level} level */
export const symbol = (level) => html`<span class="symbol ${level}" aria-hidden="true">${SYMBOLS[level]}</span>`;

/**
 * A state as a symbol, a word and a color.
 * @param {Level} level
 * @param {Children} word
 */
export const status = (level, word) => html`<span class="status ${level}">${symbol(level)}${word}</span>`;

/** @param {number} ms */
export function time(ms) {
  const exact = new Date(ms).toJSON();
  return html`<time datetime=${exact} title=${exact}>${moment(ms)}</time>`;
}

/**
 * A bar that repeats a number shown beside it.
 * @param {number} fraction
 * @param {string} tone
 */
export const meter = (fraction, tone = '') =>
  html`<span class="meter ${tone}" aria-hidden="true">
    <span style=${{ width: `${Math.min(1, fraction) * 100}%` }} /></span>`;

/**
 * Pairs of a term and its value. Pairs without a value are left out.
 * @param {[string, Children][]} pairs
 */
export const facts = (pairs) =>
  html`<dl class="facts">
    ${pairs.map(([term, value]) => (value || value === 0) && html`<div><dt>${term}</dt><dd>${value}</dd></div>`)}
  </dl>`;

/**
 * A command with a button that copies it.
 * @param {{ text: string, label?: string }} props
 */
export function Command({ text, label = 'command' }) {
  const [result, setResult] = useState('');
  // What is copied is what is shown, so a hidden control character cannot reach a terminal.
  const shown = escape(text, '\\\n');
  /** @param {{ currentTarget: HTMLElement }} event */
  async function copy({ currentTarget: button }) {
    let outcome = 'Copied';
    try {
      await navigator.clipboard.writeText(shown);
    } catch {
      // The clipboard needs HTTPS or localhost.
      getSelection()?.selectAllChildren(/** @type {Node} */ (button.previousSibling));
      outcome = 'Selected';
    }
    setResult(outcome);
    announce(outcome);
    setTimeout(() => setResult(''), 2000);
  }
  return html`<div class="command">
    <code tabindex=${shown.length > 200 ? 0 : undefined} class=${shown.length > 200 ? 'long' : ''}>${shown}</code>
    <button type="button" class="quiet" onClick=${copy}>${result || 'Copy'}
      <span class="unseen"> ${label}</span></button>
  </div>`;
}

/**
 * A hint from the server. Only a line that runs as it is can be copied: one without words or placeholders.
 * @param {string | null | undefined} text
 */
export function hint(text) {
  if (!text) return null;
  const runs = text.startsWith('nomad ') && !/, |; (?!nomad )| (shows|lists|[A-Z]{2,})\b/.test(text);
  return runs ? html`<${Command} text=${text} />` : html`<p class="muted">${prose(text)}</p>`;
}

/**
 * An error in the three parts that the CLI prints.
 * @param {{ error: Error }} props
 */
export function Failure({ error }) {
  const known = error instanceof ApiError ? error : undefined;
  return html`<div class="failure" role="alert">
    <p class="strong">${symbol('bad')}${prose(error.message)}</p>
    ${known?.because.map((cause) => html`<p>${prose(cause)}</p>`)}
    ${known?.outcomeUnknown && html`<p>The change may or may not have been applied. Check before you repeat it.</p>`}
    ${hint(known?.hint)}
    ${known?.requestId && html`<p class="muted small">Request ${prose(known.requestId)}</p>`}
  </div>`;
}

/**
 * Shows a resource, its error, or a notice that becomes visible after 300 ms.
 * @template T
 * @param {import('./resource.js').Resource<T>} resource
 * @param {(data: T) => Children} show
 */
export function loaded({ data, error }, show) {
  if (data === undefined && !error) return html`<p class="empty late">Loading…</p>`;
  return html`${error && html`<${Failure} error=${error} />`}${data !== undefined && show(data)}`;
}

/** @param {{ title: Children, note?: Children, tools?: Children, children: Children, kind?: string }} props */
export function Panel({ title, note, tools, children, kind = '' }) {
  const id = useId();
  return html`<section class="panel ${kind}" aria-labelledby=${id}>
    <header>
      <h2 id=${id}>${title}</h2>
      ${note && html`<span class="muted">${note}</span>`}
      ${tools && html`<div class="tools">${tools}</div>`}
    </header>
    ${children}
  </section>`;
}

/** @param {{ title: Children, note?: Children, children?: Children }} props */
export const Heading = ({ title, note, children }) =>
  html`<div class="heading">
    <div><h1 tabindex="-1">${title}</h1>${note && html`<p class="muted">${note}</p>`}</div>
    ${children && html`<div class="tools">${children}</div>`}
  </div>`;

/**
 * A row of buttons of which one is chosen.
 * @param {{ label: string, options: string[], value: string, choose: (option: string) => void }} props
 */
export const Choice = ({ label, options, value, choose }) =>
  html`<div class="choice" role="group" aria-label=${label}>
    ${options.map(
      (option) =>
        html`<button type="button" aria-pressed=${option === value} onClick=${() => choose(option)}>${option}</button>`,
    )}
  </div>`;

/**
 * Turns a function of a field's text into an event handler.
 * @param {(text: string) => void} set
 */
export const typed = (set) => (/** @type {{ currentTarget: HTMLInputElement }} */ event) =>
  set(event.currentTarget.value);

/**
 * The input that the `/` key focuses.
 * @param {{ label: string, value: string, set: (text: string) => void }} props
 */
export const Filter = ({ label, value, set }) =>
  html`<input type="search" data-filter aria-label=${label} placeholder=${label} value=${value}
    onInput=${typed(set)} />`;

/**
 * The input for the name of a new user, role or view.
 * @param {string} text
 * @param {(text: string) => void} set
 */
export const nameField = (text, set) =>
  html`<label>Name<input required pattern=${'[a-z0-9._\\-]+'} title="Lowercase letters, digits, and . _ -"
    autocapitalize="none" value=${text} onInput=${typed(set)} /></label>`;

/**
 * Whether any of the texts contains the filter, ignoring case, as in `nomad top`.
 * @param {string} filter
 * @param {(string | null | undefined)[]} texts
 */
export const matches = (filter, texts) =>
  !filter || texts.some((text) => text?.toLowerCase().includes(filter.toLowerCase()));

/**
 * A column's title, its cells, and its classes: `number` aligns right, `wide` hides it on narrow screens, `fill` takes
 * the remaining width and clips, and `actions` holds buttons.
 * @template T
 * @typedef {[title: string, cell: (row: T) => Children, classes?: string]} Column
 */

/**
 * @template T
 * @param {{ label: string, columns: Column<T>[], rows: T[], id?: (row: T) => string, empty: Children,
 *   first?: number }} props `first` is how many rows are shown before the user asks for more.
 */
function Table({ label, columns, rows, id, empty, first = PAGE_ROWS }) {
  const [shown, setShown] = useState(first);
  if (!rows.length) return html`<p class="empty">${empty}</p>`;
  const head = columns.map(
    ([title, , classes]) =>
      html`<th scope="col" class=${classes}>${title || html`<span class="unseen">Actions</span>`}</th>`,
  );
  const body = rows.slice(0, shown).map(
    (row, at) =>
      html`<tr key=${id?.(row) ?? at} data-row tabindex="-1">
        ${columns.map(([, cell, classes]) => html`<td class=${classes}>${cell(row)}</td>`)}
      </tr>`,
  );
  return html`<table aria-label=${label}><thead><tr>${head}</tr></thead><tbody>${body}</tbody></table>
    ${
      rows.length > shown &&
      html`<footer>
      <span class="muted">${count(shown)} of ${plural(rows.length, 'row')}</span>
      <button type="button" onClick=${() => setShown(shown + PAGE_ROWS)}>Show more</button>
    </footer>`
    }`;
}

/**
 * A function instead of a tag, so that the type checker relates the columns to the rows.
 * @template T
 * @param {Parameters<typeof Table<T>>[0]} props
 */
export const table = (props) => html`<${Table} ...${props} />`;
