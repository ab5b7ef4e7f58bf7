// The tables of nodes, shards and migrations, which several screens show.
import { html } from './vendor/preact.js';
import { migrationActions, nodeActions, splitButton } from './actions.js';
import { capital, count, duration, latency, NONE, percent, size } from './format.js';
import { link } from './route.js';
import { meter, prose, status, table, time } from './widgets.js';

/** @typedef {import('./cluster.js').Node} Node */
/** @typedef {import('./cluster.js').Shard} Shard */
/** @typedef {import('./cluster.js').Migration} Migration */
/**
 * @template T
 * @typedef {import('./widgets.js').Column<T>} Column
 */

/** The disk use from which the cluster warns. */
const DISK_WARNING = 0.85;

/** @param {string} id */
const shardLink = (id) => html`<a class="strong" href=${link(`shards/${id}`)}>${id}</a>`;

/**
 * @param {number | null} fraction
 * @param {string} [tone]
 */
const gauge = (fraction, tone) =>
  fraction === null ? NONE : html`${meter(fraction, tone)}<span class="gauge">${percent(fraction)}</span>`;

/** @param {Node[]} nodes */
export const nodeTable = (nodes) =>
  table({
    label: 'Nodes',
    rows: nodes,
    id: (node) => node.id,
    empty: 'No node is known.',
    columns: [
      ['Node', ({ id }) => html`<a class="strong" href=${link('load', { node: id })}>${id}</a>`],
      ['State', ({ level, state }) => status(level, capital(state))],
      ['Zone', ({ zone }) => prose(zone || NONE), 'wide clip muted'],
      ['Disk', ({ disk }) => gauge(disk, (disk ?? 0) >= DISK_WARNING ? 'warn' : ''), 'number'],
      ['CPU', ({ cpu }) => percent(cpu), 'number wider'],
      ['Memory', ({ memoryBytes }) => size(memoryBytes), 'number wider'],
      ['Replicas', ({ replicas }) => count(replicas), 'number wide'],
      ['Leaders', ({ leaders }) => count(leaders), 'number wide'],
      ['Uptime', ({ uptimeMs }) => duration(uptimeMs), 'number wider'],
      ['', nodeActions, 'actions'],
    ],
  });

/** @param {import('./cluster.js').DataClass} row */
const classPrefix = ({ prefix, prefix_b64 }) => (prefix === null ? `base64:${prefix_b64}` : prefix || '""');

/** @param {import('./cluster.js').DataClass[]} classes */
export const classTable = (classes) =>
  table({
    label: 'Data classes',
    rows: classes,
    empty: 'No prefix has a class.',
    columns: [
      ['Prefix', (row) => html`<span class="mono">${prose(classPrefix(row))}</span>`, 'clip'],
      ['Class', (row) => capital(row.class)],
      ['Options', ({ overrides }) => prose(overrides.join(' ') || NONE), 'fill wide muted'],
      ['Keys', ({ usage }) => count(usage.keys), 'number wider'],
      ['Size', ({ usage }) => size(usage.bytes), 'number'],
      ['Limit', ({ usage }) => size(usage.max_bytes), 'number wide'],
      ['Evicted', ({ usage }) => count(usage.evicted), 'number wide'],
    ],
  });

/** @type {Record<string, Column<Shard>>} */
const SHARD_COLUMNS = {
  id: ['Shard', ({ id }) => shardLink(id), 'narrowest'],
  state: ['State', (shard) => status(shard.level, capital(shard.status))],
  range: ['Range', ({ range }) => html`<span class="mono">${prose(range)}</span>`, 'fill wide'],
  leader: ['Leader', ({ leader }) => leader ?? NONE, 'wide'],
  replicas: ['Replicas', ({ replicas }) => replicas.join(' '), 'wider muted'],
  size: ['Size', ({ bytes }) => size(bytes), 'number wide'],
  operations: ['Ops/s', ({ operations }) => count(operations), 'number'],
  p99: ['p99', ({ p99Us }) => latency(p99Us), 'number wider'],
};

/** @param {Shard[]} shards */
export const shardTable = (shards) =>
  table({
    label: 'Shards',
    rows: shards,
    id: (shard) => shard.id,
    empty: 'No shard matches.',
    columns: Object.values(SHARD_COLUMNS),
  });

/** @param {Shard[]} shards The busiest first. */
export function busiestTable(shards) {
  const { id, range, leader } = SHARD_COLUMNS;
  const most = shards[0]?.operations || 1;
  /** @param {Shard} shard */
  const load = ({ operations }) =>
    html`${meter((operations ?? 0) / most, 'busy')}<span class="gauge">${count(operations)}</span>`;
  return table({
    label: 'Busiest shards',
    rows: shards,
    id: (shard) => shard.id,
    first: 8,
    empty: 'No shard is serving requests.',
    columns: [
      id,
      range,
      leader,
      ['Ops/s', load, 'number'],
      ['p99', ({ p99Us }) => latency(p99Us), 'number'],
      ['', splitButton, 'actions'],
    ],
  });
}

/** @param {Migration} migration */
const migrationState = ({ level, state, stage }) => status(level, capital(state === 'running' ? stage : state));

/** @type {Column<Migration>[]} */
const MIGRATION_COLUMNS = [
  ['ID', ({ id }) => id, 'wide muted tenth'],
  ['Shard', ({ shard }) => shardLink(shard), 'tenth'],
  ['Move', ({ from, to }) => `${from} → ${to}`, 'tenth'],
];

/**
 * @param {Migration[]} migrations
 * @returns {Column<Migration>[]}
 */
const noteColumn = (migrations) =>
  migrations.some(({ reason }) => reason)
    ? [['Reason', ({ reason }) => prose(reason ?? ''), 'wider wrap muted note']]
    : [];

/** @param {Migration[]} migrations */
export const activeTable = (migrations) =>
  table({
    label: 'Migrations in progress',
    rows: migrations,
    id: (migration) => migration.id,
    empty: 'No replica is moving.',
    columns: [
      ...MIGRATION_COLUMNS,
      [
        'State',
        (one) => html`${migrationState(one)}<span class="narrow-only muted">${percent(one.progress)}</span>`,
        'tenth',
      ],
      ['Copied', ({ progress, level }) => gauge(progress, `long ${level}`), 'wide tenth'],
      ['Size', ({ bytes }) => size(bytes), 'wider number tenth'],
      ['Rate', ({ bytesPerS }) => (bytesPerS ? `${size(bytesPerS)}/s` : NONE), 'wide number tenth'],
      ['Left', ({ leftMs }) => duration(leftMs), 'wide number tenth'],
      ...noteColumn(migrations),
      ['', migrationActions, 'actions tenth'],
    ],
  });

/** @param {Migration[]} migrations */
export const finishedTable = (migrations) =>
  table({
    label: 'Finished migrations',
    rows: migrations,
    id: (migration) => migration.id,
    first: 10,
    empty: 'No migration has finished recently.',
    columns: [
      ...MIGRATION_COLUMNS,
      ['State', migrationState, 'tenth'],
      ['Started', ({ startedAtMs }) => time(startedAtMs), 'wide number tenth'],
      ['Size', ({ bytes }) => size(bytes), 'wide number tenth'],
      [
        'Write pause',
        ({ writePauseUs }) => (writePauseUs === 0 ? 'None' : latency(writePauseUs)),
        'wider number tenth',
      ],
      ...noteColumn(migrations),
      ['', migrationActions, 'actions tenth'],
    ],
  });
