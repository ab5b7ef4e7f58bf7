// Responses and keys for the mock server that are written out instead of recorded. `data.test.js` checks the same
// screens against a real node. Each function appends `tail` to every text that a user can choose.
import { NOW_MS } from './mock.js';

/**
 * One key of each type, a key with a TTL, and a key in another database.
 * @param {string} tail
 * @returns {import('./mock.js').Row[]}
 */
export function collections(tail) {
  /** @type {(type: string, length: number, element: (at: number) => object) => import('./mock.js').Row} */
  const row = (type, length, element) => ({
    key: Buffer.from(`kinds/${type}`),
    value: Buffer.alloc(0),
    traits: { type },
    elements: Array.from({ length }, (_, at) => element(at)),
  });
  const pair = (/** @type {number} */ at) => ({ field: `field ${at}${tail}`, value: `value ${at}${tail}` });
  const session = { class: 'session', expires_at_ms: NOW_MS + 1_790_000 };
  return [
    row('map', 3, pair),
    row('set', 3, (at) => (at ? { member: `member ${at}${tail}` } : { member_b64: '/wA=' })),
    row('list', 250, (position) => ({ position, value: `item ${position}${tail}` })),
    row('sorted_set', 3, (position) => ({ position, member: `member ${position}${tail}`, score: '-inf' })),
    row('stream', 3, (position) => ({ position, id: `${NOW_MS}-${position}`, fields: [pair(0), pair(1)] })),
    { key: Buffer.from('kinds/login'), value: Buffer.from(`ada${tail}`), traits: session },
    { key: Buffer.from('elsewhere'), value: Buffer.from(`three${tail}`), db: 3 },
  ];
}

/**
 * @param {string} tail
 * @param {string | null} failed
 */
function backups(tail, failed) {
  const location = `s3://backups/shop${tail}`;
  const run = { location, user: `ann${tail}`, started_at_ms: NOW_MS, bytes: 3 << 28, keys: 1_204_000, failed: null };
  const state = {
    last: { id: '20261226T120000Z', location, time_ms: NOW_MS - 3_600_000, bytes: 3 << 29 },
    failed,
    log: { location, keep_ms: 604_800_000, since_ms: NOW_MS - 86_400_000, upto_ms: NOW_MS, failed },
    restorable_from_ms: NOW_MS - 604_800_000,
    restorable_until_ms: NOW_MS,
    running: [
      { ...run, id: '1', kind: 'restore', state: failed ? 'failed' : 'done', failed, total_bytes: null },
      { ...run, id: '2', kind: 'scheduled_backup', state: 'running', user: null, total_bytes: 3 << 29 },
    ],
  };
  const schedule = { location, every_ms: 3_600_000, keep: `24h,7d${tail}`, bytes_per_s: null };
  return { backups: state, 'backups/schedule': schedule };
}

/**
 * @param {string} tail
 * @param {string | null} failed
 */
function slowRequests(tail, failed) {
  /** @type {(id: string, slowest: string, ms: number, more: object) => object} */
  const request = (id, slowest, ms, more) => ({
    ...{ id, at_ms: NOW_MS, node: 'n1', operation: 'write', shard: 's2', result: 'ok', bytes: 256, trace_id: null },
    ...{ caller: `checkout${tail}`, from: 'gateway of n2', key: `shop/orders/1042${tail}`, database: 0 },
    total_us: ms * 1000 + 400,
    stages: [
      { name: 'admission', duration_us: 400 },
      { name: slowest, duration_us: ms * 1000 },
    ],
    ...more,
  });
  const requests = [
    request('a1', 'fsync', 180, { follower_fsync_us: 2100, trace_id: '4bf92f3577b34da6a3ce929d0e0e4736' }),
    request('b2', 'confirm', 2000, { operation: 'get', result: 'timeout', key: null, database: null }),
  ];
  return {
    'slow-requests': { requests, warnings: failed ? [`cannot read the slow-request log of n3: ${failed}`] : [] },
  };
}

/** @param {string} tail */
const dryRun = (tail) => ({ summary: `something would change${tail}`, warnings: [`something would be lost${tail}`] });

/** @param {string} tail */
function settings(tail) {
  const doc = `record reads and writes that take longer than this; 0: only traced ones${tail}`;
  const slow = { name: 'slow_ms', value: 20, text: '20ms', default: 100, unit: 'ms', doc, allowed: 'from 0 to 1h' };
  const replicas = {
    ...slow,
    name: 'replicas',
    value: 3,
    text: '3',
    default: 3,
    unit: 'count',
    doc: 'voters per shard',
  };
  const changes = [{ at_ms: NOW_MS, name: 'slow_ms', old: null, new: `20ms${tail}`, user: `ann${tail}` }];
  return {
    config: { settings: [replicas, slow] },
    'config/slow_ms': slow,
    'config/slow_ms?dry_run': dryRun(tail),
    'config/history': { changes },
  };
}

/**
 * @param {string} tail
 * @param {string | null} failed
 */
function definitions(tail, failed) {
  const text = `{\n  "title": "person",\n  "description": "${tail}"\n}`;
  const indexes = [{ label: null, field: `email${tail}`, unique: true, ready: !failed }];
  const schema = {
    ...{ name: 'person', prefix: `/person/${tail}`, version: 2, kind: 'rows', state: failed ? 'indexing' : 'ready' },
    ...{ author: `ann${tail}`, applied_at_ms: NOW_MS, indexes, text },
  };
  const view = {
    ...{ name: 'by-city', source: '/user/', target: `/by-city/${tail}`, rows: 1204, age_ms: 3000, error: failed },
    query: `SELECT city, count(*) AS users FROM '/user/${tail}' GROUP BY city`,
    state: failed ? 'stopped' : 'ready',
  };
  const examples = [`/person/7${tail}: email is missing`];
  return {
    schemas: { schemas: [schema] },
    'schemas/person?dry_run': dryRun(tail),
    'schemas/person/versions': { schemas: [{ ...schema, version: 1, text: '{"title": "person"}' }, schema] },
    'schemas/person/check': { rows: 9, index_entries: 8, invalid_rows: 1, wrong_entries: 0, examples },
    views: { views: [view] },
    'views/by-city?dry_run': dryRun(tail),
  };
}

const EMPTY = {
  backups: { last: null, failed: null, log: null, restorable_from_ms: null, restorable_until_ms: null, running: [] },
  'backups/schedule': { location: null, every_ms: null, keep: null, bytes_per_s: null },
  'slow-requests': { requests: [], warnings: [] },
  'config/history': { changes: [] },
  schemas: { schemas: [] },
  views: { views: [] },
};

/**
 * The responses for the screens under More, and the list of classes.
 * @param {string} tail
 * @param {string} scenario
 * @returns {Record<string, import('./mock.js').Reply>}
 */
export function adminReplies(tail, scenario) {
  const failed = scenario === 'broken' ? `the connection was refused${tail}` : null;
  const bodies = {
    classes: { classes: [] },
    ...backups(tail, failed),
    ...slowRequests(tail, failed),
    ...settings(tail),
    ...definitions(tail, failed),
    ...(scenario === 'empty' && EMPTY),
  };
  return Object.fromEntries(Object.entries(bodies).map(([path, body]) => [`v1/${path}`, { status: 200, body }]));
}
