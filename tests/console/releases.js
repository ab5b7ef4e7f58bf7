// Loads the console through nginx at /db/, while a cluster runs two releases: `node releases.js EARLIER_EXECUTABLE`.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { launch, open } from './browser.js';
import { Cluster, NOMAD, until } from './cluster.js';

const EARLIER = process.argv[2] ?? assert.fail('usage: node releases.js EARLIER_EXECUTABLE');
const LOADS = 6;
const NOTICE = /reload (the page|it later)/;
const cluster = new Cluster();
const browser = await launch();

before(async () => {
  cluster.executable = EARLIER;
  await cluster.bootstrap([]);
  cluster.executable = NOMAD;
  await cluster.join();
});
after(() => Promise.all([browser.close(), cluster.stop()]));

/** nginx cannot report a port that the system has assigned. */
async function freePort() {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  await once(server.close(), 'close');
  return port;
}

/**
 * Starts nginx with the manual's example, and returns the console's URL. The page always comes from the new release.
 * All other requests alternate between the two nodes.
 * @param {import('node:test').TestContext} t
 * @param {boolean} retriesAssets
 */
async function proxy(t, retriesAssets) {
  const manual = readFileSync(join(import.meta.dirname, '../../docs/http.md'), 'utf8');
  const example = /```nginx\n(.*?)```/s.exec(manual)?.[1] ?? assert.fail('the manual has no example for nginx');
  /** @type {(path: string, target: string) => string} */
  const location = (path, target) => example.replace('/db/', path).replace('127.0.0.1:7300/', target);
  const [earlier, current] = ['n1', 'n2'].map((name) => new URL(cluster.node(name).url).host);
  const assets = location('/db/assets/', 'nodes/assets/').replace('}', 'proxy_next_upstream http_404; }');
  const port = await freePort();
  const temporary = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map((kind) => `${kind}_temp_path ${kind};`);
  const file = join(cluster.directory, 'nginx.conf');
  writeFileSync(
    file,
    `daemon off; master_process off; pid nginx.pid; events {}
    http {
      access_log off; ${temporary.join(' ')}
      upstream nodes { server ${earlier}; server ${current}; }
      server {
        listen 127.0.0.1:${port};
        ${location('= /db/', `${current}/`)} ${location('/db/', 'nodes/')} ${retriesAssets ? assets : ''}
      }
    }`,
  );
  const nginx = spawn('nginx', ['-e', 'stderr', '-p', cluster.directory, '-c', file], { stdio: 'inherit' });
  t.after(() => nginx.kill());
  const url = `http://127.0.0.1:${port}/db/`;
  await until('nginx listens', () => fetch(url).catch(() => false));
  return url;
}

test('with scripts missing at every other request, the page asks for a reload and is never blank', async (t) => {
  const url = await proxy(t, false);
  for (let load = 0; load < LOADS; load++) {
    const page = await open(browser, url);
    await page.getByText(NOTICE).waitFor();
    await page.close();
  }
});

test('if nginx tries the next node for a script, the console loads every time', async (t) => {
  const url = await proxy(t, true);
  for (let load = 0; load < LOADS; load++) {
    const page = await open(browser, url);
    await page.getByRole('button', { name: 'Token', exact: true }).waitFor();
    assert.equal(await page.getByText(NOTICE).count(), 0);
    await page.close();
  }
});
