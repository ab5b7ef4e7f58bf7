// The elements of a collection, one page at a time. The page holds no more than that, however large the collection is.
import { html, useState } from '../vendor/preact.js';
import { ApiError } from '../api.js';
import { field } from '../bytes.js';
import { count, plural, size } from '../format.js';
import { revision, useResource } from '../resource.js';
import { read, SHOWN_BYTES } from '../values.js';
import { Failure, name, table } from '../widgets.js';

/** @typedef {import('../bytes.js').Bytes} Bytes */
/** @typedef {Record<string, any>} Element */

const CELL_BYTES = 200;
/** A stream entry shows this many of its fields. */
const FIELDS_MAX = 50;

/** @param {{ bytes: Bytes }} props */
function Cell({ bytes }) {
  const [expanded, setExpanded] = useState(false);
  if (!bytes.length) return html`<span class="muted">empty</span>`;
  if (bytes.length <= CELL_BYTES) return name(bytes);
  return html`${name(bytes, expanded ? SHOWN_BYTES : CELL_BYTES)}
    <button type="button" class="quiet" aria-expanded=${expanded} onClick=${() => setExpanded(!expanded)}>
      ${size(bytes.length)}</button>`;
}

/** @param {string} part */
const cell = (part) => (/** @type {Element} */ element) => html`<${Cell} bytes=${field(element, part)} />`;

/** @param {Element} entry */
const entryFields = ({ fields }) => [
  fields
    .slice(0, FIELDS_MAX)
    .map(
      (/** @type {Element} */ pair) =>
        html`<p>${cell('field')(pair)} <span class="muted">=</span> ${cell('value')(pair)}</p>`,
    ),
  fields.length > FIELDS_MAX && html`<p class="muted">and ${plural(fields.length - FIELDS_MAX, 'more field')}</p>`,
];

/** @type {import('../widgets.js').Column<Element>} */
const POSITION = ['Position', ({ position }) => count(position), 'number muted narrowest'];

/** @type {Record<string, import('../widgets.js').Column<Element>[] | undefined>} */
const COLUMNS = {
  set: [['Member', cell('member'), 'wrap']],
  map: [
    ['Field', cell('field'), 'wrap half'],
    ['Value', cell('value'), 'wrap'],
  ],
  list: [POSITION, ['Item', cell('value'), 'wrap']],
  sorted_set: [POSITION, ['Member', cell('member'), 'wrap'], ['Score', ({ score }) => score, 'number']],
  stream: [
    ['ID', ({ id }) => name(id), 'wrap half'],
    ['Fields', entryFields, 'wrap'],
  ],
};

/** @param {{ name: Bytes, db: number, at: string | null, first: import('../values.js').Version }} props */
export function Elements({ name: key, db, at, first }) {
  /** The pages after the first, up to the current one, each with the number of elements before it. */
  const [trail, setTrail] = useState(/** @type {{ page: string, before: number }[]} */ ([]));
  const wanted = trail.at(-1);
  const later = useResource(
    async (signal) => wanted && { ...(await read(key, { db, at, page: wanted.page, signal })), before: wanted.before },
    [wanted],
  );
  const columns = COLUMNS[first.type];
  if (!columns) return html`<p class="empty">This release cannot show a collection of this type.</p>`;
  const { elements = [], next, before } = (wanted && later.data) || { ...first, before: 0 };
  const after = before + elements.length;
  const hasNext = next && !(wanted && (later.loading || later.error));

  function restart() {
    setTrail([]);
    revision.value++;
  }

  /** @type {(label: string, enabled: unknown, press: () => void) => unknown} */
  const button = (label, enabled, press) =>
    html`<button type="button" aria-disabled=${!enabled} onClick=${() => enabled && press()}>${label}</button>`;
  const pager = html`<div class="toolbar">
    <span class="muted" role="status">${count(before + 1)} to ${count(after)} of ${count(first.length)}</span>
    <div class="tools">
      ${button('First', wanted, restart)}
      ${button('Previous', wanted, () => setTrail(trail.slice(0, -1)))}
      ${button('Next', hasNext, () => next && setTrail([...trail, { page: next, before: after }]))}
    </div>
  </div>`;
  const expired = later.error instanceof ApiError && later.error.code === 'too_old';
  return html`${first.next && pager}
    ${
      expired
        ? html`<p class="empty" role="alert">The snapshot of these pages has expired. Press First to read a new one.</p>`
        : later.error
          ? html`<${Failure} error=${later.error} />`
          : html`<div class="elements" key=${before}>
            ${table({ label: 'Elements', rows: elements, columns, empty: 'This page has no elements.' })}</div>`
    }`;
}
