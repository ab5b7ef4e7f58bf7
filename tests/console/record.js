// Runs five nodes under load, breaks them step by step, and saves their responses in `recorded/`.
//
//   node record.js [--images]     --images also saves the screenshots in docs/images, and takes a few minutes longer
import { randomBytes } from 'node:crypto';
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout } from 'node:timers/promises';
import { launch, open, settled, visit } from './browser.js';
import { Cluster, until } from './cluster.js';
import { keyPath, ROWS, SAMPLE_KEY } from './scenarios.js';

const IMAGES = process.argv.includes('--images');
const LIVE = [
  'v1/monitor',
  'v1/history?points=360',
  'v1/history?shard=s2&span=1d&points=360',
  'v1/events',
  'v1/events?shard=s2',
  'v1/audit?limit=40',
];
const STATIC = [
  'v1/whoami',
  'v1/snapshot',
  'v1/config/retention_ms',
  'v1/users',
  'v1/roles',
  'v1/tokens',
  'v1/why?shard=s2',
  'openapi.json',
];
const SPLITS = ['cart/', 'order/', 'order/5', 'product/', 'session/', 'shop/', 'user/', 'user/4', 'user/7'];
const PREFIXES = ['cart/', 'order/', 'order/', 'product/', 'session/', 'session/', 'user/'];

const cluster = new Cluster();
let loading = true;

/**
 * @param {string} name
 * @param {string[]} paths
 * @param {string} [token]
 */
async function record(name, paths, token = cluster.token) {
  const lines = [];
  for (const path of paths) {
    const response = await fetch(cluster.node('n1').url + path, {
      headers: token ? { Authorization: `Bearer ${token}` } : {},
    });
    const reply = { status: response.status, body: await response.json() };
    lines.push(`"${path.split('?')[0]}${path.includes('?shard') ? '?shard' : ''}": ${JSON.stringify(reply)}`);
  }
  writeFileSync(join(import.meta.dirname, `recorded/${name}.json`), `{\n${lines.join(',\n')}\n}\n`);
  console.log(`recorded ${name}`);
}

/**
 * Sends about 30 requests per second, of which a quarter are writes.
 * @param {number} client
 */
async function load(client) {
  for (let step = client * 1000; loading; step++) {
    const key = `${PREFIXES[step % PREFIXES.length]}${(step * 7919) % 1000}`;
    const request = cluster.fetch(`v1/kv?key=${key}`, step % 4 ? {} : { method: 'PUT', body: 'x'.repeat(256) });
    // Requests fail while nodes are killed, which is part of the recording.
    await Promise.all([request.then((response) => response.arrayBuffer()).catch(() => {}), setTimeout(33)]);
  }
}

/**
 * Starts to move a replica of a shard to a node that has none, and returns the migration's ID.
 * @param {string} shard
 */
async function move(shard) {
  /** @type {{ replicas: { node: string }[] }} */
  const { replicas } = await cluster.json(`v1/shards/${shard}`);
  const to = [...cluster.nodes.keys()].findLast((node) => !replicas.some((replica) => replica.node === node));
  const body = JSON.stringify({ shard, to, from: replicas[0].node, force: true });
  const reply = await (
    await cluster.fetch('v1/migrations', { method: 'POST', body, headers: { 'Content-Type': 'application/json' } })
  ).json();
  if (!reply.migration) throw new Error(JSON.stringify(reply));
  return /** @type {string} */ (reply.migration.id);
}

/** @param {[name: string, path: string, theme: 'light' | 'dark'][]} shots */
async function photograph(shots) {
  const folder = join(import.meta.dirname, '../../docs/images');
  mkdirSync(folder, { recursive: true });
  const browser = await launch();
  const page = await open(browser, cluster.node('n1').url, {
    extraHTTPHeaders: { Authorization: `Bearer ${cluster.token}` },
  });
  for (const [name, path, colorScheme] of shots) {
    await page.emulateMedia({ colorScheme });
    await visit(page, path);
    await settled(page);
    await page.screenshot({ path: join(folder, `console-${name}.png`), fullPage: true });
  }
  await browser.close();
}

const health = () => cluster.json('v1/cluster');

try {
  await cluster.bootstrap(SPLITS, ['--zone', 'zone-a']);
  for (const zone of 'bcde') await cluster.join(['--zone', `zone-${zone}`]);
  await cluster.nomad(['config', 'set', 'undo_window_ms', '1s']);
  let calm = 0;
  await until('the replicas are placed', async () => {
    const { cluster: state, migrations } = await cluster.json('v1/monitor');
    calm = !state.under_replicated && migrations.every((/** @type {any} */ one) => one.ended_at_ms) ? calm + 1 : 0;
    return calm > 30;
  });
  await cluster.nomad(['config', 'set', 'rebalance', '0']);
  await cluster.nomad(['config', 'set', 'undo_window_ms', '1m']);
  await record('empty', LIVE);

  await cluster.nomad(['role', 'add', 'shop', 'read:shop/', 'write:shop/orders/']);
  await cluster.nomad(['user', 'add', 'ann', '--role', 'operator', '--role', 'reader']);
  await cluster.nomad(['user', 'add', 'checkout', '--role', 'shop']);
  const limited = (await cluster.nomad(['user', 'token', 'checkout', '-o', 'raw'])).trim();
  for (const [key, value] of ROWS) await cluster.fetch(`v1/kv?key=${key}`, { method: 'PUT', body: value });
  // These values make two shards slow to copy, so that their migrations can be seen in progress.
  for (let at = 0; at < 24; at++) {
    for (const prefix of ['product/image/', 'user/avatar/']) {
      await cluster.fetch(`v1/kv?key=${prefix}${at}`, { method: 'PUT', body: randomBytes(1 << 19) });
    }
  }
  await record('no-permissions', ['v1/whoami', 'v1/monitor'], limited);
  await record('anonymous', ['v1/whoami', 'v1/monitor'], '');

  const clients = Array.from({ length: 6 }, (_, client) => load(client));
  await setTimeout(IMAGES ? 300_000 : 40_000);
  if (IMAGES)
    await photograph([
      ['overview', 'overview', 'light'],
      ['keys', keyPath(SAMPLE_KEY), 'light'],
    ]);
  await cluster.json(`v1/migrations/${await move('s2')}?wait_ms=30000`);
  await cluster.nomad(['migrate', 'limit', '1MiB/s']);
  const paused = await move('s10');
  await setTimeout(3000);
  await cluster.nomad(['migrate', 'pause', paused]);
  await move('s5');
  await setTimeout(4000);
  await record('healthy', [...LIVE, ...STATIC]);
  if (IMAGES) await photograph([['migrations', 'migrations', 'dark']]);

  await cluster.kill('n3');
  await until('n3 is silent', async () => (await health()).nodes_up === 4);
  await setTimeout(12_000);
  await record('broken', [...LIVE, 'v1/why?shard=s2']);

  for (const node of ['n2', 'n4']) await cluster.kill(node);
  loading = false;
  await until('the quorum is lost', async () => !(await health()).quorum);
  await record('no-quorum', LIVE);
  await Promise.all(clients);
} finally {
  loading = false;
  await cluster.stop();
}
