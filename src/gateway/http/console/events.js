// The cluster's events, as a table and as a state timeline.
import { html } from './vendor/preact.js';
import { timeTicks, useWidth } from './chart.js';
import { duration, moment, NONE } from './format.js';
import { prose, symbol, table, time } from './widgets.js';

/** @typedef {import('./widgets.js').Level} Level */
/**
 * @typedef {object} ClusterEvent
 * @property {number} at_ms
 * @property {string} kind
 * @property {string} text
 * @property {string[]} nodes
 * @property {string | null} migration
 * @property {string | null} user
 * @property {string | null} reason
 * @property {{ severity: string, start_ms: number, end_ms: number | null }} [alert]
 */
/** @typedef {{ from: number, to: number, label: string, level: Level, title: string }} Span */

const LEFT = 72;
const ROW = 28;
/** @type {Record<string, Level>} */
const LEVELS = {
  'migration.started': 'busy',
  'migration.resumed': 'busy',
  'migration.undone': 'busy',
  'migration.paused': 'warn',
  'migration.failed': 'bad',
  'migration.finished': 'good',
};

/**
 * @param {ClusterEvent} event
 * @returns {Level}
 */
function level({ kind, alert }) {
  if (alert) return alert.severity === 'failure' ? 'bad' : 'warn';
  return LEVELS[kind] ?? 'idle';
}

/** @param {ClusterEvent} event */
function describe(event) {
  const { alert, text } = event;
  const lasted = alert && (alert.end_ms ? `for ${duration(alert.end_ms - alert.start_ms)}` : 'ongoing');
  return html`${symbol(level(event))}${prose(text)}${lasted && html` <span class="muted">(${lasted})</span>`}`;
}

/**
 * @param {ClusterEvent[]} events Newest first.
 * @param {{ first: number, detailed?: boolean }} options
 */
export function eventTable(events, { first, detailed }) {
  /** @type {import('./widgets.js').Column<ClusterEvent>[]} */
  const columns = [
    ['Time', ({ at_ms }) => time(at_ms), 'muted narrowest'],
    ['Event', describe, 'wrap hanging'],
    ['User', ({ user }) => prose(user ?? NONE), 'clip'],
    ['Reason', ({ reason }) => prose(reason ?? NONE), 'wrap wide muted'],
  ];
  return table({
    label: 'Events',
    rows: events,
    first,
    columns: columns.slice(0, detailed ? 4 : 2),
    empty: 'No events in this period.',
  });
}

/**
 * The event's `nodes` holds both leaders in the order of their IDs. Its text starts with the new one.
 * @param {ClusterEvent} event
 */
const newLeader = ({ nodes, text }) => nodes.find((node) => text.startsWith(`${node} `)) ?? '';

/**
 * Turns events into the spans of four lanes.
 * @param {ClusterEvent[]} events Newest first.
 * @param {number} nowMs
 */
function lanes(events, nowMs) {
  /** @type {Record<string, Span[]>} */
  const all = { Leader: [], Migration: [], Changes: [], Alerts: [] };
  for (const event of events.toReversed()) {
    const { at_ms: from, kind, text: title, alert } = event;
    const span = { from, to: nowMs, label: '', level: level(event), title };
    const lane = alert
      ? all.Alerts
      : kind === 'shard.leader'
        ? all.Leader
        : event.migration
          ? all.Migration
          : all.Changes;
    const open = lane.at(-1);
    if (!alert && open?.to === nowMs) open.to = from;
    if (alert) lane.push({ ...span, from: alert.start_ms, to: alert.end_ms ?? nowMs, label: title });
    else if (lane === all.Leader) lane.push({ ...span, label: newLeader(event) });
    else if (lane === all.Changes) lane.push({ ...span, to: from, level: 'busy' });
    else if (span.level === 'busy' || span.level === 'warn') lane.push({ ...span, label: event.migration ?? '' });
    else lane.push({ ...span, to: from });
  }
  return Object.entries(all);
}

/** @param {{ events: ClusterEvent[], nowMs: number }} props */
export function Timeline({ events, nowMs }) {
  const [element, width] = useWidth();
  const from = nowMs - Math.max(60_000, (nowMs - (events.at(-1)?.at_ms ?? nowMs)) * 1.02);
  const x = (/** @type {number} */ ms) => LEFT + Math.min(1, (ms - from) / (nowMs - from)) * (width - LEFT - 4);
  const all = lanes(events, nowMs);
  /** @type {(span: Span, y: number) => unknown} */
  const bar = ({ from, to, label, level, title }, y) => {
    const length = Math.max(3, x(to) - x(from) - 1);
    return html`<g>
      <title>${moment(from)}: ${title}</title>
      <rect class="span-${level}" x=${x(from)} y=${y} width=${length} height=${ROW - 4} />
      ${
        label.length * 7 + 12 < length &&
        html`<text class=${level === 'idle' ? 'on-idle' : 'on-span'} x=${x(from) + 6} y=${y + 16}>${label}</text>`
      }
    </g>`;
  };
  return html`<div class="timeline" ref=${element}>
    <svg width=${width} height=${all.length * ROW + 20} role="img"
      aria-label="State timeline. The table below lists its events.">
      ${
        width > 0 &&
        all.map(
          ([name, spans], at) =>
            html`<text y=${at * ROW + 16}>${name}</text>
            <rect class="lane" x=${LEFT} y=${at * ROW} width=${width - LEFT} height=${ROW - 4} />
            ${spans.map((span) => bar(span, at * ROW))}`,
        )
      }
      ${timeTicks([from, nowMs], width - LEFT).map(
        ([at, label]) =>
          x(at) < width - 24 &&
          html`<path class="axis" d="M${Math.round(x(at)) + 0.5} ${all.length * ROW - 4}v4" />
            <text x=${x(at)} y=${all.length * ROW + 14} text-anchor="middle">${label}</text>`,
      )}
    </svg>
  </div>`;
}
