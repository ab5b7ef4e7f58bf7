// No failure costs a draft or an undo. The browser reaches three real nodes through a proxy with a path prefix. The
// tests run in order; the last two freeze nodes.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { assertAccessible, button, launch, open, settled, visit } from './browser.js';
import { Cluster, until } from './cluster.js';
import { Proxy } from './proxy.js';
import { keyPath } from './scenarios.js';

/** @typedef {import('playwright-core').Page} Page */

const cluster = new Cluster();
const browser = await launch();
/** @type {Proxy} */
let proxy;

/** @param {string} line Arguments without spaces. */
const nomad = (line) => cluster.nomad([...line.split(' '), '--yes']);
/** @param {string} key */
const stored = async (key) => (await cluster.json(`v1/browse/key?key=${key}`)).value;
/** @param {string} url */
const isEdit = (url) => url.includes('v1/kv/edit') && !url.includes('dry_run');
/** @param {string} user */
const tokenOf = async (user) => (await nomad(`user token ${user} -o raw`)).trim();

before(async () => {
  await cluster.bootstrap([]);
  await nomad('config set balance_leaders 0');
  for (let joined = 0; joined < 2; joined++) await cluster.join();
  await nomad('class set memory/ ephemeral');
  await nomad('class set cart/ persistent writes=available accept_after=1s');
  await nomad('user add ann --role monitor --role writer');
  await cluster.idle();
  proxy = await new Proxy(cluster.node('n1').url).start();
});
after(() => Promise.all([browser.close(), cluster.stop(), proxy.stop()]));

/**
 * @param {Page} page
 * @param {string} token
 */
async function logIn(page, token) {
  await button(page, 'Token').click();
  await page.locator('[type=password]').fill(token);
  await button(page, 'Log in').click();
  await page.locator('.tabs').waitFor();
}

/**
 * @param {import('node:test').TestContext} t
 * @param {string} path
 */
async function start(t, path, token = cluster.token) {
  const page = await open(browser, `${proxy.url}#/${path}`);
  t.after(() => page.close());
  await logIn(page, token);
  await settled(page);
  return page;
}

/**
 * Stores `old`, and opens the key's editor with a `draft` that can be saved.
 * @param {import('node:test').TestContext} t
 * @param {string} key
 * @param {string} [token]
 */
async function edit(t, key, token) {
  await nomad(`kv put ${key} old`);
  const page = await start(t, keyPath(key), token);
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('draft');
  await button(page, 'Save').click({ trial: true });
  return page;
}

/** @type {(page: Page, text: string | RegExp) => import('playwright-core').Locator} */
const notice = (page, text) => page.locator('.notice', { hasText: text });

test('a save that fails offline can be repeated', async (t) => {
  const page = await edit(t, 'offline');
  await page.context().setOffline(true);
  await button(page, 'Save').click();
  await page.locator('.dry-run .failure').waitFor();
  await page.context().setOffline(false);
  await button(page, 'Save').click();
  await notice(page, 'Saved offline').waitFor();
  assert.equal(await stored('offline'), 'draft');
});

test('an undo that fails offline can be repeated, and brings back a value of the memory tier', async (t) => {
  await nomad('kv put memory/a only');
  const page = await start(t, keyPath('memory/a'));
  await button(page, 'Delete').click();
  await page.getByText('The key does not exist').waitFor();
  await page.context().setOffline(true);
  await page.locator('[data-undo]').click();
  await page.locator('.notice .failure').waitFor();
  await assertAccessible(page, 'a failed undo');
  await page.context().setOffline(false);
  await page.locator('[data-undo]').click();
  await notice(page, 'Undid').waitFor();
  assert.equal(await stored('memory/a'), 'only');
});

test('a deletion whose response is lost can be undone', async (t) => {
  await nomad('kv put memory/b only');
  const page = await start(t, keyPath('memory/b'));
  proxy.losesResponse = ({ url = '' }) => isEdit(url) && url.includes('delete');
  t.after(() => (proxy.losesResponse = () => false));
  await button(page, 'Delete').click();
  await page.getByText('may or may not have been applied').waitFor();
  assert.equal(await stored('memory/b'), undefined);
  await page.locator('[data-undo]').click();
  await notice(page, 'Undid').waitFor();
  assert.equal(await stored('memory/b'), 'only');
});

test('each of five deletions keeps its undo, and a double click acts once', async (t) => {
  const keys = ['many/1', 'many/2', 'many/3', 'many/4', 'many/5'];
  for (const key of keys) await nomad(`kv put ${key} ${key}`);
  const page = await start(t, 'keys');
  // The notices must outlast a slow machine.
  await page.evaluate('window.setInterval = () => 0');
  /** @type {string[]} */
  const writes = [];
  page.on(
    'request',
    (request) => void (isEdit(request.url()) && writes.push(request.url().includes('delete') ? 'delete' : 'put')),
  );
  for (const key of keys) {
    await visit(page, keyPath(key));
    await button(page, 'Delete').dblclick();
    await notice(page, `Deleted ${key}`).waitFor();
  }
  await notice(page, 'Deleted many/1').locator('[data-undo]').dblclick();
  await notice(page, 'Undid').waitFor();
  assert.deepEqual(await Promise.all(keys.map(stored)), ['many/1', undefined, undefined, undefined, undefined]);
  assert.deepEqual(writes, [...keys.map(() => 'delete'), 'put']);
  assert.equal(await page.locator('[data-undo]').count(), 4);
});

test('a conflict shows the other value, in the dialog and after it is closed', async (t) => {
  const page = await edit(t, 'shared');
  await nomad('kv put shared theirs');
  await button(page, 'Save').click();
  await page.locator('dialog').getByLabel('Current value').getByText('theirs').waitFor();
  await assertAccessible(page, 'a conflict');
  assert.deepEqual([await stored('shared'), await button(page, 'Save').isDisabled()], ['theirs', true]);
  await button(page, 'Keep my draft').click();
  await button(page, 'Save').click();
  await page.locator('[data-undo]').waitFor();
  assert.equal(await stored('shared'), 'draft');
  await page.locator('[data-undo]').click();
  await page.locator('main .value-text').getByText('theirs').waitFor();

  await nomad('kv put shared unseen');
  await button(page, 'Edit').click();
  await page.locator('dialog').getByText('unseen').waitFor();
  await button(page, 'Close').click();
  await page.locator('main .value-text').getByText('unseen').waitFor();
});

test('a draft survives the end of the login', async (t) => {
  const page = await edit(t, 'login', await tokenOf('ann'));
  const [{ id }] = (await cluster.json('v1/tokens?user=ann')).tokens;
  // The login ends while the write is on its way.
  await page.route(/v1\/kv\/edit\?/, (route) => nomad(`token revoke ${id}`).then(() => route.continue()), { times: 1 });
  await button(page, 'Save').click();
  await page.getByText('Your login has ended').waitFor();
  assert.doesNotMatch(await page.locator('#app').innerText(), /draft|old|Edit/);
  await logIn(page, await tokenOf('ann'));
  assert.equal(await page.locator('textarea').inputValue(), 'draft');
  await button(page, 'Save').click();
  await notice(page, 'Saved login').waitFor();
  assert.equal(await stored('login'), 'draft');
});

test('the page follows the permissions of its user', async (t) => {
  const page = await start(t, 'overview', await tokenOf('ann'));
  await page.getByRole('table', { name: 'Nodes' }).waitFor();
  await nomad('user revoke ann monitor');
  await page.getByText('ann lacks the monitor permission').waitFor();
  assert.equal(await page.locator('.banner, .stale').count(), 0);
  await cluster.shell(await page.locator('.missing code').innerText());
  await page.getByRole('table', { name: 'Nodes' }).waitFor();
});

test('the page follows a login in another tab', async (t) => {
  const context = await browser.newContext();
  t.after(() => context.close());
  const [first, second] = [await context.newPage(), await context.newPage()];
  await Promise.all([first.goto(proxy.url), second.goto(proxy.url)]);
  await logIn(first, cluster.token);
  await first.getByText('admin on n1').waitFor();
  await logIn(second, await tokenOf('ann'));
  await first.getByText('ann on n1').waitFor();
});

test('a save completes although the leader of its shard changes', async (t) => {
  const { shards } = await cluster.json('v1/shards');
  const shard = shards.at(-1).id;
  const leader = async () => (await cluster.json(`v1/shards/${shard}`)).leader;
  await nomad(`shard lead ${shard} --to n2`);
  const page = await edit(t, 'leader');
  assert.equal(await leader(), 'n2');
  cluster.node('n2').process.kill('SIGSTOP');
  try {
    await button(page, 'Save').click();
    await notice(page, 'Saved leader').waitFor();
    await until('the shard has another leader', async () => ['n1', 'n3'].includes(await leader()));
    assert.equal(await stored('leader'), 'draft');
    await page.locator('[data-undo]').click();
    await page.locator('.value-text').getByText('old').waitFor();
  } finally {
    cluster.node('n2').process.kill('SIGCONT');
  }
});

test('without a quorum, an available write is accepted, and any other keeps its draft', async (t) => {
  const [available, plain] = [await edit(t, 'cart/1'), await edit(t, 'quorum')];
  const signal = (/** @type {NodeJS.Signals} */ name) => ['n2', 'n3'].map((id) => cluster.node(id).process.kill(name));
  signal('SIGSTOP');
  await Promise.all([button(available, 'Save').click(), button(plain, 'Save').click()]);
  await notice(available, 'accepted, but not committed yet').waitFor();
  assert.equal(await available.locator('[data-undo]').count(), 0);
  await plain.locator('dialog .failure').first().waitFor();
  await plain.locator('.banner').getByText('The cluster has no quorum').waitFor();
  assert.equal(await plain.locator('textarea').inputValue(), 'draft');

  signal('SIGCONT');
  await until('the accepted write is committed', async () => (await stored('cart/1')) === 'draft');
  // The write that was in doubt may commit now. The dialog then shows its value as the other one.
  const accept = button(plain, 'Keep my draft');
  await until('the draft is saved', async () => {
    const next = (await accept.count()) ? accept : plain.locator('dialog .primary:enabled');
    if (await next.count()) await next.dispatchEvent('click');
    return notice(plain, 'Saved quorum').count();
  });
  assert.equal(await stored('quorum'), 'draft');
});
