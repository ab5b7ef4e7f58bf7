// Loads the recorded history of the cluster, a node or a shard, and turns it into charts.
import { html } from './vendor/preact.js';
import { get } from './api.js';
import { chart } from './chart.js';
import { compact, duration, latency, moment, size } from './format.js';
import { useResource } from './resource.js';
import { prose, symbol } from './widgets.js';

/**
 * @typedef {object} History
 * @property {number} start_ms
 * @property {number} step_ms
 * @property {number} points
 * @property {Record<string, (number | null)[]>} series
 * @property {number[]} reporting How many nodes recorded each point.
 * @property {{ node: string, because: string }[]} missing
 */
/**
 * @typedef {object} ChartKind
 * @property {string} title
 * @property {(value: number) => string} format
 * @property {[series: string, label: string, tone: string][]} lines
 * @property {boolean} [binary]
 */

/** The shortest step that nodes record. */
const REFRESH_MS = 10_000;
const POINTS_MIN = 12;

/** @param {number} ms */
const milliseconds = (ms) => latency(ms * 1000);

/**
 * @param {'read' | 'write'} kind
 * @returns {ChartKind['lines']}
 */
const percentiles = (kind) => ['p99', 'p90', 'p50'].map((name) => [`${kind}_${name}_ms`, name, `${kind} ${name}`]);

/** @satisfies {Record<string, ChartKind>} */
export const CHARTS = {
  operations: {
    title: 'Operations per second',
    format: compact,
    lines: [
      ['reads_per_s', 'reads', 'read'],
      ['writes_per_s', 'writes', 'write'],
    ],
  },
  errors: { title: 'Errors per second', format: compact, lines: [['errors_per_s', 'errors', 'bad']] },
  readLatency: { title: 'Read latency', format: milliseconds, lines: percentiles('read') },
  writeLatency: { title: 'Write latency', format: milliseconds, lines: percentiles('write') },
  cpu: { title: 'CPU in use', format: compact, lines: [['cpu_cores', 'cores', 'plain']] },
  memory: { title: 'Memory', format: size, binary: true, lines: [['memory_bytes', 'used', 'plain']] },
  disk: {
    title: 'Disk',
    format: size,
    binary: true,
    lines: [
      ['disk_free_bytes', 'free', 'plain p90'],
      ['disk_used_bytes', 'used', 'plain'],
    ],
  },
  replicas: {
    title: 'Replicas',
    format: compact,
    lines: [
      ['replicas', 'all', 'plain p90'],
      ['leaders', 'leaders', 'plain'],
    ],
  },
  size: { title: 'Size', format: size, binary: true, lines: [['bytes', 'data', 'plain']] },
};

/**
 * @param {{ span: string, node?: string | null, shard?: string }} scope
 * @returns {import('./resource.js').Resource<History>}
 */
export const useHistory = (scope) =>
  useResource((signal) => get('history', { ...scope, points: 360 }, signal), [scope], REFRESH_MS);

/**
 * @param {{ node?: string | null, shard?: string, limit: number }} scope
 * @param {number} [spanMs] Limits the events to this much time before `nowMs`.
 * @param {number} [nowMs]
 * @returns {import('./resource.js').Resource<{ events: import('./events.js').ClusterEvent[], next: string | null }>}
 */
export function useEvents(scope, spanMs, nowMs = 0) {
  const query = { ...scope, from_ms: spanMs && Math.max(0, nowMs - spanMs) };
  return useResource((signal) => get('events', query, signal), [scope, spanMs], spanMs ? REFRESH_MS : 3000);
}

/** @param {History} history */
const firstRecorded = ({ reporting }) => reporting.findIndex(Boolean);

/** @param {History} history */
export function coverage(history) {
  const first = firstRecorded(history);
  const start = first > 1 ? `The history starts at ${moment(history.start_ms + first * history.step_ms)}. ` : '';
  return `${start}Each point covers ${duration(history.step_ms)}.`;
}

/**
 * Until the history arrives, empty boxes of the same size keep the layout.
 * @param {import('./resource.js').Resource<History>} history
 * @param {ChartKind[]} kinds
 * @param {import('./chart.js').Marker[]} [markers]
 */
export function historyCharts({ data, error }, kinds, markers) {
  if (!data) {
    const notice = html`<p class="empty ${error ? '' : 'late'}">${error ? 'No data' : 'Loading…'}</p>`;
    return kinds.map(
      ({ title }) =>
        html`<section class="chart"><header><h2>${title}</h2></header><div class="plot">${notice}</div></section>`,
    );
  }
  const { start_ms, step_ms, points, series } = data;
  // The history of a young cluster fills the chart, instead of being squeezed against its right edge.
  const skipped = Math.max(0, Math.min(firstRecorded(data), points - POINTS_MIN));
  const times = Array.from({ length: points - skipped }, (_, at) => start_ms + (skipped + at) * step_ms);
  /** @type {[number, number]} */
  const span = [times[0], times[0] + times.length * step_ms];
  return kinds.map(({ lines, ...kind }) => {
    const shown = lines.map(([name, label, tone]) => ({ label, tone, values: series[name]?.slice(skipped) ?? [] }));
    return chart({ ...kind, times, span, markers, series: shown });
  });
}

/** @param {History | undefined} history */
export function missingNodes(history) {
  if (!history?.missing.length) return null;
  const nodes = history.missing.map(({ node }) => node).join(', ');
  const causes = history.missing.map(({ because }) => because).join('\n');
  return html`<p title=${causes}>${symbol('warn')}The charts lack the history of ${prose(nodes)}.</p>`;
}
