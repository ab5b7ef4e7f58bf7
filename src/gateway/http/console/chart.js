// Line charts in SVG. They start at zero, leave gaps empty, label each line at its end, and share one crosshair.
import { html, signal, useLayoutEffect, useMemo, useRef, useState } from './vendor/preact.js';
import { clock, day, moment, NONE } from './format.js';
import { prose, table, time } from './widgets.js';

/** @typedef {{ label: string, tone: string, values: (number | null)[] }} Series `tone` is a CSS class. */
/** @typedef {{ at_ms: number, text: string }} Marker */
/**
 * @typedef {object} ChartProps
 * @property {string} title
 * @property {number[]} times Ascending.
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {[number, number]} span
 * @property {Marker[]} [markers]
 * @property {boolean} [binary] Whether the axis counts in powers of 1,024.
 */

const HEIGHT = 184;
const TOP = 20;
const BOTTOM = HEIGHT - 24;
const LABEL_HEIGHT = 16;
const MARKER_GAP = 10;
/** An upper estimate of the width of a 12 px character. */
const CHAR_WIDTH = 7;
const [MINUTE, HOUR, DAY] = [60_000, 3_600_000, 86_400_000];
const TIME_STEPS = [
  ...[0.25, 0.5, 1, 2, 5, 10, 15, 30].map((minutes) => minutes * MINUTE),
  ...[1, 2, 3, 6, 12].map((hours) => hours * HOUR),
  ...[1, 2, 4, 7, 14, 30, 61, 122].map((days) => days * DAY),
];

/** The time that the pointer is over, in any chart. */
export const crosshair = signal(/** @type {number | null} */ (null));

/** Measures an element's width, before the first paint and after each change. */
export function useWidth() {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const target = /** @type {HTMLElement} */ (element.current);
    const observer = new ResizeObserver(() => setWidth(target.clientWidth));
    observer.observe(target);
    setWidth(target.clientWidth);
    return () => observer.disconnect();
  }, []);
  return /** @type {const} */ ([element, width]);
}

/**
 * Round values from zero to at least `max`.
 * @param {number} max
 * @param {boolean} [binary]
 */
function valueTicks(max, binary) {
  if (max <= 0) return [0];
  const unit = binary ? 1024 ** Math.max(0, Math.floor(Math.log2(max) / 10)) : 1;
  const power = 10 ** Math.floor(Math.log10(max / unit / 4)) * unit;
  const step = power * ([1, 2, 5].find((factor) => factor * power * 4 >= max) ?? 10);
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, at) => at * step);
}

/**
 * Round local times within a span, with their labels.
 * @param {[number, number]} span
 * @param {number} width
 * @returns {[number, string][]}
 */
export function timeTicks([from, to], width) {
  const fits = (/** @type {number} */ step) =>
    ((to - from) / step) * (step < MINUTE || width >= 300 ? 72 : 52) <= width;
  const step = TIME_STEPS.find(fits) ?? 183 * DAY;
  const zone = new Date(to).getTimezoneOffset() * MINUTE;
  const ticks = [];
  for (let at = Math.ceil((from - zone) / step) * step + zone; at <= to; at += step) ticks.push(at);
  return ticks.map((at) => {
    const label = step < MINUTE ? clock(at) : clock(at).slice(0, 5);
    // Half a day is added so that a change of daylight saving time cannot shift the date.
    return [at, step >= DAY || label === '00:00' ? day(at + DAY / 2) : label];
  });
}

/**
 * A path that is interrupted at each missing value. A single point becomes a dot.
 * @param {(number | null)[]} values
 * @param {(at: number) => number} x
 * @param {(value: number) => number} y
 */
function line(values, x, y) {
  const steps = values.map((value, at) => {
    if (value == null) return '';
    const point = `${x(at).toFixed(1)} ${y(value).toFixed(1)}`;
    if (values[at - 1] != null) return `L${point}`;
    return values[at + 1] == null ? `M${point}m-1 0a1 1 0 1 0 2 0a1 1 0 1 0-2 0` : `M${point}`;
  });
  return steps.join('');
}

/** @param {(number | null)[]} values */
const peak = (values) => values.reduce((/** @type {number} */ max, value) => Math.max(max, value ?? 0), 0);

/**
 * Moves labels apart until they do not overlap, and keeps them above the axis.
 * @param {number[]} wanted
 * @param {number} height
 */
function spread(wanted, height) {
  const order = wanted.map((_, at) => at).sort((a, b) => wanted[b] - wanted[a] || b - a);
  const placed = [...wanted];
  let floor = BOTTOM - (height - LABEL_HEIGHT);
  for (const at of order) floor = (placed[at] = Math.min(wanted[at], floor)) - height;
  let ceiling = LABEL_HEIGHT / 2;
  for (const at of order.reverse()) ceiling = (placed[at] = Math.max(placed[at], ceiling)) + height;
  return placed;
}

/** @param {ChartProps & { width: number }} props */
function Plot({ title, times, series, format, span, markers = [], binary, width }) {
  const [from, to] = span;
  const ticks = valueTicks(peak(series.map(({ values }) => peak(values))), binary);
  const tickLabel = (/** @type {number} */ value) => (value ? format(value).replace(/\.0+(?= )/, '') : '0');
  // Fixed margins keep the time axes of neighboring charts aligned.
  const stacked = width < 400;
  const [left, right] = [52, width - (stacked ? 64 : 112)];
  const x = (/** @type {number} */ ms) => left + ((ms - from) / (to - from)) * (right - left);
  const y = (/** @type {number} */ value) => BOTTOM - (value / (ticks.at(-1) || 1)) * (BOTTOM - TOP);
  const paths = useMemo(
    () => series.map(({ values }) => line(values, (at) => x(times[at]), y)),
    [series, times, width, from, to],
  );

  const pointed = crosshair.value !== null && crosshair.value >= from && crosshair.value <= to ? crosshair.value : null;
  const distance = (/** @type {number} */ ms) => Math.abs(x(ms) - x(pointed ?? to));
  const nearest = times.reduce((best, ms, at) => (distance(ms) < distance(times[best]) ? at : best), 0);
  const near = pointed !== null && distance(times[nearest]) <= Math.max(8, x(times[1] ?? 0) - x(times[0]));
  const ends = series.map(({ values }) => values.findLast((value) => value != null));
  // The newest step can still be empty. An older value is not current, so it is not shown as such.
  const current = series.map(({ values }) => values.slice(-3).findLast((value) => value != null));
  const shown = pointed === null ? current : series.map(({ values }) => (near ? values[nearest] : null));
  const labels = spread(
    ends.map((value) => y(value ?? 0)),
    LABEL_HEIGHT * (stacked ? 2 : 1),
  );
  const cursor = near ? times[nearest] : pointed;
  const visible = markers.filter(({ at_ms }) => at_ms >= from && at_ms <= to);
  const touched = pointed === null ? [] : visible.filter(({ at_ms }) => distance(at_ms) < 5);
  // Events that are close together share a line, because a burst would otherwise hide the data.
  const hairlines = visible
    .map(({ at_ms }) => Math.round(x(at_ms)) + 0.5)
    .sort((a, b) => a - b)
    .reduce(
      (kept, at) => (at - (kept.at(-1) ?? -Infinity) < MARKER_GAP ? kept : [...kept, at]),
      /** @type {number[]} */ ([]),
    );

  /** @param {PointerEvent & { currentTarget: Element }} event */
  function point(event) {
    const offset = event.clientX - event.currentTarget.getBoundingClientRect().left;
    crosshair.value = from + Math.min(1, Math.max(0, (offset - left) / (right - left))) * (to - from);
  }

  return html`<svg width=${width} height=${HEIGHT} role="img" aria-label="${title}. The Table button shows the values."
      onPointerMove=${point} onPointerDown=${point} onPointerLeave=${() => (crosshair.value = null)}>
      ${ticks.map((value) => {
        const level = Math.round(y(value)) + 0.5;
        return html`<path class=${value ? 'grid' : 'axis'} d="M${left} ${level}H${right}" />
          <text x=${left - 8} y=${level + 4} text-anchor="end">${tickLabel(value)}</text>`;
      })}
      ${timeTicks(span, right - left).map(
        ([at, label]) =>
          html`<path class="axis" d="M${Math.round(x(at)) + 0.5} ${BOTTOM}v4" />
            <text x=${x(at)} y=${HEIGHT - 5} text-anchor="middle">${label}</text>`,
      )}
      <path class="marker" d=${hairlines.map((at) => `M${at} ${TOP}V${BOTTOM}`).join('')} />
      <path class="marker-head" d=${hairlines.map((at) => `M${at - 3} ${TOP - 4}h6l-3 4z`).join('')} />
      ${series.map(
        ({ label, tone }, at) =>
          html`<g class=${tone}>
            <path class="line" d=${paths[at]} />
            <text class="end" x=${right + 8} y=${labels[at] + 4}>${label}</text>
            <text class="value" x=${stacked ? right + 8 : width} y=${labels[at] + (stacked ? 18 : 4)}
              text-anchor=${stacked ? 'start' : 'end'}>
              ${shown[at] == null ? NONE : format(shown[at])}
            </text>
            ${near && shown[at] != null && html`<circle cx=${x(times[nearest])} cy=${y(shown[at])} r="3" />`}
          </g>`,
      )}
      ${
        ends.every((value) => value == null) &&
        html`<text x=${(left + right) / 2} y=${HEIGHT / 2} text-anchor="middle">No data in this period</text>`
      }
      ${
        cursor !== null &&
        html`<path class="cursor" d="M${x(cursor)} ${TOP - 4}V${BOTTOM}" />
        <text class="value" x=${Math.max(x(cursor), (moment(cursor).length * CHAR_WIDTH) / 2)}
          y="11" text-anchor="middle">
          ${moment(cursor)}
        </text>`
      }
    </svg>
    ${
      touched.length > 0 &&
      html`<div class="marker-text">
      ${touched.slice(0, 3).map(({ text }) => html`<p>${prose(text)}</p>`)}
      ${touched.length > 3 && html`<p class="muted">and ${touched.length - 3} more</p>`}
    </div>`
    }`;
}

/** @param {ChartProps} props */
function DataTable({ title, times, series, format }) {
  /** @type {import('./widgets.js').Column<number>[]} */
  const values = series.map(({ label, values }) => [
    label,
    (at) => (values[at] == null ? NONE : format(values[at])),
    'number',
  ]);
  const rows = times.map((_, at) => at).filter((at) => series.some(({ values }) => values[at] != null));
  return html`<div class="chart-table" tabindex="0" role="group" aria-label="${title}, values">
    ${table({
      label: title,
      rows: rows.reverse(),
      columns: [['Time', (at) => time(times[at])], ...values],
      empty: 'No data in this period',
    })}
  </div>`;
}

/** @param {ChartProps} props */
function Chart(props) {
  const [element, width] = useWidth();
  const [asTable, setAsTable] = useState(false);
  return html`<section class="chart">
    <header>
      <h2>${props.title}</h2>
      <button type="button" class="quiet" aria-pressed=${asTable} onClick=${() => setAsTable(!asTable)}>
        Table<span class="unseen"> of ${props.title}</span>
      </button>
    </header>
    <div class="plot" ref=${element}>
      ${asTable ? html`<${DataTable} ...${props} />` : width > 0 && html`<${Plot} ...${props} width=${width} />`}
    </div>
  </section>`;
}

/** @param {ChartProps} props */
export const chart = (props) => html`<${Chart} key=${props.title} ...${props} />`;
