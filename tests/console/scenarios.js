// The data that the mock server serves. `record.js` records it from a real cluster; the scenarios that a small cluster
// cannot produce are derived from those recordings, or come from `fixtures.js`.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { open } from './browser.js';
import { adminReplies, collections } from './fixtures.js';
import { Mock } from './mock.js';

/** @typedef {import('./mock.js').Scenario} Scenario */

/** Markup, quotes, NUL, a direction override and right-to-left text. */
export const HOSTILE = `</script><img src=x onerror=alert(1)>"'\`\${1}\0\u202egpj.exe שלום مرحبا `;
export const HOSTILE_KEY = Buffer.concat([Buffer.from([0xff]), Buffer.alloc(4095, HOSTILE.replace('/', ''))]);
export const SAMPLE_KEY = 'shop/orders/1042';
export const SAMPLE_VALUE = JSON.stringify({
  id: 1042,
  customer: 'user/ada',
  status: 'paid',
  items: [
    { sku: 'tent-2p', quantity: 1, cents: 24_900 },
    { sku: 'stove', quantity: 2, cents: 4450 },
  ],
  gift: false,
});

/** @type {[string, string][]} */
export const ROWS = [
  ['config/currency', 'EUR'],
  ['config/flags', '{"checkout":true}'],
  ['session/7f3a', 'ada'],
  ['shop/carts/88', '[]'],
  ...[1039, 1040, 1041, 1043, 1044].map((id) => /** @type {[string, string]} */ ([`shop/orders/${id}`, '{}'])),
  [SAMPLE_KEY, SAMPLE_VALUE],
  ['shop/prices/stove', '4450'],
  ['user/ada', 'Ada'],
  ['visits', '18204'],
];

/** The path of the Keys screen with a key selected. */
export const keyPath = (/** @type {string | Buffer} */ key) => `keys?key=${Buffer.from(key).toString('base64url')}`;

export const SCREENS = [
  'overview',
  'overview/links',
  'load',
  'migrations',
  'shards',
  'shards/s2',
  keyPath(SAMPLE_KEY),
  keyPath('kinds/map'),
  'access',
  'schemas',
  'schemas?name=person',
  'views',
  'backups',
  'slow',
  'settings',
];

/** @param {string} name */
const read = (name) => JSON.parse(readFileSync(join(import.meta.dirname, `recorded/${name}.json`), 'utf8'));

/**
 * @param {[string | Buffer, string | Buffer][]} pairs
 * @param {import('./mock.js').Row[]} others
 */
const rows = (pairs, others = []) =>
  [...others, ...pairs.map(([key, value]) => ({ key: Buffer.from(key), value: Buffer.from(value) }))].sort((a, b) =>
    a.key.compare(b.key),
  );

/**
 * A response of `/v1/browse`.
 * @param {string[]} readable
 * @param {string[]} writable
 */
export function scope(readable, writable) {
  const prefixes = (/** @type {string[]} */ all) => all.map((prefix) => ({ prefix }));
  const databases = readable.includes('') ? [0, 3] : [0];
  return { status: 200, body: { databases, readable: prefixes(readable), writable: prefixes(writable) } };
}

/**
 * A response of `/v1/links`. With `broken`, n3 is down, the last node cannot reach n2, and n1 loses heartbeats to n2.
 * @param {number} count
 * @param {boolean} broken
 */
export function links(count, broken) {
  const nodes = Array.from({ length: count }, (_, at) => `n${at + 1}`);
  const up = { state: 'up', round_trip_us: 300, lost: 0, down_ms: null, cause: null };
  const cause = 'no response within 400 ms';
  /** @type {(from: string, to: string) => object} */
  const fault = (from, to) => {
    if (from === 'n3') return { state: 'unknown', round_trip_us: null };
    if (to === 'n3' || (from === nodes.at(-1) && to === 'n2'))
      return { state: 'down', round_trip_us: null, lost: 14, down_ms: 7000, cause };
    return from === 'n1' && to === 'n2' ? { lost: 3, cause } : {};
  };
  const row = (/** @type {string} */ from) =>
    nodes.filter((to) => to !== from).map((to) => ({ from, to, ...up, ...(broken && fault(from, to)) }));
  return { status: 200, body: { nodes, links: nodes.flatMap(row) } };
}

/**
 * @param {string} name
 * @returns {Scenario}
 */
const recorded = (name) => ({
  replies: {
    'v1/links': links(5, name === 'broken'),
    'v1/browse': name === 'no-permissions' ? scope(['shop/'], ['shop/orders/']) : scope([''], ['']),
    ...adminReplies('', name),
    ...read('healthy'),
    ...read(name),
  },
  rows: name === 'empty' ? [] : rows(ROWS, collections('')),
});

/** 3,000 shards, of which the last has no leader; 5,000 keys in one folder; and a value of 16 MiB. */
function large() {
  const scenario = recorded('healthy');
  const { ranges, shards, cluster } = scenario.replies['v1/monitor'].body;
  const recordedCount = shards.id.length;
  for (let at = recordedCount; at < 3000; at++) {
    const model = 1 + (at % (recordedCount - 1));
    for (const column of Object.values(shards).filter(Array.isArray)) column.push(column[model]);
    shards.id[at] = ranges.id[at] = `s${at + 100}`;
    ranges.label[at] = `zone/${at} – zone/${at + 1}`;
  }
  [shards.severity[2999], shards.status[2999], shards.leader[2999]] = ['failure', 'no leader', null];
  cluster.shards = 3000;
  const many = Array.from({ length: 5000 }, (_, at) => /** @type {[string, string]} */ ([`many/${at}`, '']));
  return { ...scenario, rows: rows([...ROWS, ...many, ['large', Buffer.alloc(16 << 20, 'a line of text\n')]]) };
}

/** Every text that a user or a client can choose is hostile, and 4 KiB long. */
function hostile() {
  const FIELDS = [
    'label',
    'text',
    'zone',
    'reason',
    'forecast',
    'command',
    'user',
    'name',
    'roles',
    'rules',
    'who',
    'what',
    'because',
    'cause',
    'sentences',
    'summary',
  ];
  const long = HOSTILE.padEnd(4096, 'W');
  /** @type {(value: unknown) => unknown} */
  const poison = (value) =>
    Array.isArray(value) ? value.map(poison) : value instanceof Object ? value : `${value ?? ''}${long}`;
  const { 'openapi.json': description, ...replies } = recorded('broken').replies;
  const poisoned = JSON.parse(JSON.stringify(replies), (name, value) =>
    FIELDS.includes(name) ? poison(value) : value,
  );
  const value = Buffer.from(long);
  return {
    replies: { ...poisoned, ...adminReplies(long, 'broken'), 'openapi.json': description },
    rows: rows(
      [
        [HOSTILE_KEY, value],
        [SAMPLE_KEY, value],
      ],
      collections(long),
    ),
  };
}

export const SCENARIOS = {
  healthy: () => recorded('healthy'),
  broken: () => recorded('broken'),
  'no-quorum': () => recorded('no-quorum'),
  empty: () => recorded('empty'),
  'no-permissions': () => recorded('no-permissions'),
  anonymous: () => recorded('anonymous'),
  large,
  hostile,
};

/**
 * Returns a function that opens a page on a new mock server, until the end of a test.
 * @param {import('playwright-core').Browser} browser
 */
export function starter(browser) {
  /**
   * @param {import('node:test').TestContext} t
   * @param {keyof typeof SCENARIOS} scenario
   * @param {string} [path]
   * @param {(mock: Mock) => void} [prepare]
   */
  async function start(t, scenario, path = '', prepare) {
    const mock = await new Mock(SCENARIOS[scenario]()).start();
    t.after(() => mock.stop());
    prepare?.(mock);
    const page = await open(browser, mock.url + path);
    t.after(() => page.close());
    return { mock, page };
  }
  return start;
}
