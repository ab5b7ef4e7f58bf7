// Every kind of key, data classes, a restricted user and the screens under More, against one real node.
import assert from 'node:assert/strict';
import { connect } from 'node:net';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { assertAccessible, assertSound, button, launch, open, settled, visit } from './browser.js';
import { Cluster, until } from './cluster.js';
import { keyPath } from './scenarios.js';

const MARKUP = '<img src=x onerror=alert(1)>';
const cluster = new Cluster();
const browser = await launch();
/** The token of a user with `read:shop/ write:shop/`. */
let shopToken = '';

/** @param {string} line Arguments without spaces. */
const nomad = (line) => cluster.nomad([...line.split(' '), '--yes']);

/**
 * Sends commands on one connection, and asserts that none fails.
 * @param {string[][]} commands
 */
async function redis(commands) {
  const port = await until('the Redis port is known', () => / redis=\S+:(\d+)\n/.exec(cluster.node('n1').output)?.[1]);
  const socket = connect(Number(port), '127.0.0.1');
  const bulk = (/** @type {string} */ word) => `$${Buffer.byteLength(word)}\r\n${word}\r\n`;
  socket.write([...commands, ['QUIT']].map((words) => `*${words.length}\r\n${words.map(bulk).join('')}`).join(''));
  assert.doesNotMatch((await socket.toArray()).join(''), /^-/m);
}

before(async () => {
  await cluster.bootstrap([], ['--redis', '127.0.0.1:0', '--redis-user', 'admin']);
  await nomad('class set /cache/ ephemeral');
  await nomad('class set /login/ session');
  await nomad('class set /cart/ persistent writes=available');
  await nomad('role add shop read:shop/ write:shop/');
  await nomad('user add checkout --role shop');
  shopToken = (await nomad('user token checkout -o raw')).trim();
  for (const key of ['/cache/1', '/cart/1', 'shop/1', 'a', 'a ', 'a b', 'a  b']) {
    await cluster.nomad(['kv', 'put', key, MARKUP]);
  }
  await redis([
    ['HSET', 'jobs:1', MARKUP, MARKUP],
    ['SADD', 'big', ...Array.from({ length: 450 }, (_, at) => `${MARKUP}${at}`)],
    ['RPUSH', 'queue', MARKUP],
    ['ZADD', 'scores', '1.5', MARKUP],
    ['XADD', 'events', '1-1', MARKUP, MARKUP],
    ['SELECT', '3'],
    ['SET', MARKUP, 'three', 'EX', '7200'],
  ]);
});
after(() => Promise.all([browser.close(), cluster.stop()]));

/**
 * @param {import('node:test').TestContext} t
 * @param {string} path
 */
async function start(t, path, token = cluster.token) {
  const extraHTTPHeaders = { Authorization: `Bearer ${token}` };
  const page = await open(browser, `${cluster.node('n1').url}#/${path}`, { extraHTTPHeaders });
  t.after(() => page.close());
  await settled(page);
  return page;
}

/** @param {string} key */
const row = (key) => cluster.json(`v1/browse/key?key=${key}`);

test('the tree has collections, memory keys, significant spaces and other databases', async (t) => {
  const page = await start(t, 'keys');
  const names = await page.locator('.tree a .mono').allInnerTexts();
  assert.deepEqual(names.slice(0, 4), ['a', 'a\\x20', 'a\\x20\\x20b', 'a b']);
  await button(page, '/').click();
  await button(page, 'cache/ ephemeral').click();
  await page.getByRole('link', { name: /^1 ephemeral · TTL/ }).click();
  await page.getByText('Ephemeral, in memory').waitFor();
  await assertAccessible(page, 'a key in memory');

  await page.getByLabel('Key prefix').fill('jobs:');
  await page.getByRole('link', { name: 'jobs:1 map' }).waitFor();
  const expected = {
    'jobs:1': [MARKUP, MARKUP],
    queue: ['0', MARKUP],
    scores: ['0', MARKUP, '1.5'],
    events: ['1-1', `${MARKUP} = ${MARKUP}`],
  };
  for (const [key, cells] of Object.entries(expected)) {
    await visit(page, keyPath(key));
    assert.deepEqual(await page.locator('.elements td').allInnerTexts(), cells);
    await assertSound(page, key);
  }

  await page.getByLabel('Database').selectOption('3');
  await page.getByRole('link', { name: `${MARKUP} TTL` }).click();
  await page.locator('.value-text').getByText('three').waitFor();
  await visit(page, `keys?at=${(await cluster.json('v1/snapshot')).at}`);
  await page.getByText('Keys in memory have no history').waitFor();
});

test('the pages of a set hold each member once, and its deletion asks first', async (t) => {
  const page = await start(t, keyPath('big'));
  /** @type {string[]} */
  const members = [];
  for (let more = true; more;) {
    await page.getByText(new RegExp(`^${members.length + 1} to \\d+ of 450$`)).waitFor();
    members.push(...(await page.locator('.elements td').allInnerTexts()));
    more = members.length < 450;
    if (more) await button(page, 'Next').click();
  }
  assert.deepEqual([members.length, new Set(members).size], [450, 450]);
  assert.match(await cluster.shell(await page.locator('.key-value code').innerText()), /449/);
  await button(page, 'Delete').click();
  assert.equal((await row('big')).length, 450);
  await button(page.locator('dialog'), 'Delete').click();
  await page.getByText('The key does not exist').waitFor();
});

test("a new key shows its class's TTL, and viewing a key does not renew it", async (t) => {
  const page = await start(t, 'keys');
  await button(page, 'New key').click();
  await page.locator('dialog').getByLabel('Key', { exact: true }).fill('/login/a');
  await page.locator('.dry-run').getByText('30m after its last use').waitFor();
  await button(page, 'Save').click();
  await page.locator('.key-value .facts').getByText('Session').waitFor();

  // The undo needs all of a value this large, which takes a second kind of read.
  const body = 'x'.repeat(100_000);
  await cluster.fetch('v1/kv?key=/login/b&ttl_ms=600000', { method: 'PUT', body });
  const written = await row('/login/b');
  await visit(page, keyPath('/login/b'));
  await Promise.all([page.waitForEvent('download'), page.getByRole('link', { name: 'Download' }).click()]);
  await button(page, 'Delete').click();
  await page.getByText('The key does not exist').waitFor();
  await page.locator('.notice', { hasText: '/login/b' }).locator('[data-undo]').click();
  await button(page, 'Edit').waitFor();
  const restored = await row('/login/b');
  assert.equal(restored.value_bytes, body.length);
  assert.ok(restored.expires_at_ms < written.expires_at_ms + 60_000, 'the key has not got the TTL of its class');
});

test('edit, delete and undo work with available writes and in memory', async (t) => {
  for (const key of ['/cart/1', '/cache/1']) {
    const page = await start(t, keyPath(key));
    await button(page, 'Edit').click();
    await page.locator('textarea').fill('edited');
    await button(page, 'Save').click();
    await page.locator('.value-text').getByText('edited').waitFor();
    await button(page, 'Delete').click();
    await page.getByText('The key does not exist').waitFor();
    await page.locator('[data-undo]').last().click();
    await page.locator('.value-text').getByText('edited').waitFor();

    await cluster.nomad(['kv', 'put', key, 'unseen']);
    await button(page, 'Delete').click();
    await page.locator('.notice .failure').waitFor();
    assert.equal((await row(key)).value, 'unseen', key);
  }
});

test('the first query works beside a memory prefix, and for a restricted user', async (t) => {
  for (const token of [cluster.token, shopToken]) {
    const page = await start(t, 'query', token);
    await button(page, 'Run').click();
    await page.locator('.result').waitFor();
  }
});

test('a query shows the stored digits, and a long cell opens', async (t) => {
  const value = `{"hash":14695981039346656037,"balance":99999999999999.99,"text":"${'x'.repeat(500)}end"}`;
  await cluster.nomad(['kv', 'put', 'digits/1', value]);
  const page = await start(t, 'query');
  await page.locator('textarea').fill("SELECT hash, balance, text FROM 'digits/'");
  await button(page, 'Run').click();
  await page.locator('.result summary').click();
  assert.match(await page.locator('.result .value-text').innerText(), /x{500}end/);
  assert.deepEqual(await page.locator('.result td.number').allInnerTexts(), [
    '14695981039346656037',
    '99999999999999.99',
  ]);
  await nomad('kv del digits/1');
});

test('a restricted user browses and writes the allowed prefix without an error', async (t) => {
  const page = await start(t, 'keys', shopToken);
  await page.getByRole('link', { name: '1', exact: true }).click();
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('paid');
  await button(page, 'Save').click();
  await page.locator('.value-text').getByText('paid').waitFor();
  for (const screen of ['keys', 'schemas', 'views', 'backups', 'slow', 'settings']) {
    await visit(page, screen);
    assert.deepEqual(await page.locator('.failure').allInnerTexts(), [], screen);
  }
});

test('an undo restores a permanent key under a class with a TTL', async (t) => {
  await cluster.nomad(['kv', 'put', '/kept/1', 'v']);
  await nomad('class set /kept/ persistent ttl=1h');
  const page = await start(t, keyPath('/kept/1'));
  await button(page, 'Delete').click();
  await page.getByText('The key does not exist').waitFor();
  await page.locator('[data-undo]').click();
  await button(page, 'Edit').waitFor();
  assert.equal((await row('/kept/1')).expires_at_ms, undefined);
});

test('an undo restores the rules of a role, and keeps roles that have changed since', async (t) => {
  await nomad('role add corp read:CORP\\ann/');
  await nomad('user add ann');
  const role = await cluster.json('v1/roles/corp');
  const page = await start(t, 'access');
  await button(page, 'Remove role corp').click();
  await page.locator('[data-undo]').click();
  await page.locator('.notice').getByText('Restored role corp').waitFor();
  assert.deepEqual(await cluster.json('v1/roles/corp'), role);

  await page.getByRole('button', { name: /^Roles.* ann$/ }).click();
  await page.locator('dialog').getByLabel('corp').check();
  await button(page, 'Save').click();
  await page.locator('[data-undo]').waitFor();
  await nomad('user grant ann monitor');
  await page.locator('[data-undo]').click();
  await page.locator('.notice .failure').waitFor();
  assert.deepEqual((await cluster.json('v1/users/ann')).roles, ['corp', 'monitor']);
});

test('an undo restores a setting that was set to its default', async (t) => {
  await nomad('config set split_bytes 768MiB');
  const page = await start(t, 'settings');
  await button(page, 'Change split_bytes').click();
  await page.getByLabel('Value', { exact: true }).fill('1GiB');
  await button(page, 'Save').click();
  await page.locator('[data-undo]').click();
  await page.locator('.notice').getByText('split_bytes is now 768').waitFor();
  assert.equal((await cluster.json('v1/config/history')).changes[0].new, '768MiB');
});

test('the undo of a rate limit keeps a later limit', async (t) => {
  const page = await start(t, 'migrations');
  await button(page, 'Limit rate').click();
  await page.getByLabel('MiB per second').fill('5');
  await button(page, 'Set limit').click();
  await page.locator('[data-undo]').waitFor();
  await nomad('migrate limit 7MiB/s');
  await page.locator('[data-undo]').click();
  await page.locator('.notice .failure').waitFor();
  assert.equal((await cluster.json('v1/config/migration_bytes_per_s')).value, 7 << 20);
});

test('change a setting, undo the change, and see both in the history', async (t) => {
  const value = async () => (await cluster.json('v1/config/undo_window_ms')).value;
  const original = await value();
  const page = await start(t, 'settings');
  const input = page.getByLabel('Value', { exact: true });
  await button(page, 'Change undo_window_ms').click();
  await input.fill(MARKUP);
  await page.locator('dialog .failure').getByText(MARKUP).first().waitFor();
  await input.fill('90s');
  const command = await page.locator('dialog section code').innerText();
  await button(page, 'Save').click();
  await page.locator('.notice').getByText('undo_window_ms is now 90s').waitFor();
  await page.locator('[data-undo]').click();
  await page.getByText('undo_window_ms: 90s → default').waitFor();
  assert.equal(await value(), original);
  await page.getByRole('cell', { name: '90s (changed)' }).waitFor({ state: 'detached' });

  await button(page, 'Change undo_window_ms').click();
  await input.fill('2m');
  await page.locator('.dry-run[aria-busy=false]').waitFor();
  await cluster.shell(command);
  await button(page, 'Save').click();
  await page.locator('dialog .failure').waitFor();
  await page.locator('.dry-run .facts').getByText('90s').waitFor();
  assert.equal(await value(), 90_000, 'a value that the user has not seen is not replaced');
});

test('apply, check, edit and remove a schema', async (t) => {
  const text = (/** @type {object} */ more) =>
    JSON.stringify({ title: 'Book', 'x-prefix': '<b>/', properties: { isbn: { type: 'string', ...more } } });
  await cluster.nomad(['kv', 'put', `<b>/${MARKUP}`, '{"isbn": 7}']);
  const page = await start(t, 'schemas');
  await button(page, 'New schema').click();
  await page.locator('textarea').fill(text({}));
  assert.ok(await button(page, 'Apply').isDisabled());
  await button(page, 'Run the dry run').click();
  await page.locator('dialog .failure').getByText(MARKUP).first().waitFor();
  await page.keyboard.press('Escape');
  await cluster.nomad(['kv', 'put', `<b>/${MARKUP}`, '{"isbn": "7"}']);

  for (const [at, name] of ['New schema', 'Edit'].entries()) {
    await button(page, name).click();
    await page.locator('textarea').fill(text(at ? { 'x-unique': true } : {}));
    await button(page, 'Run the dry run').click();
    await page.getByText(`book would be at version ${at + 1}`).waitFor();
    await assertAccessible(page, name);
    await button(page, 'Apply').click();
    await page.getByRole('option', { name: `Version ${at + 1}` }).waitFor({ state: 'attached' });
  }
  await page.getByRole('row', { name: /isbn Yes Ready/ }).waitFor();
  await button(page, 'Check').click();
  await page.getByText('No problems').waitFor();
  await button(page, 'Close').click();
  await button(page, 'Remove').click();
  await button(page.locator('dialog'), 'Remove').click();
  await page.getByText('No schema describes keys').waitFor();
  assert.equal((await row(`<b>/${MARKUP}`)).value, '{"isbn": "7"}');
});

test('create a view, open its rows, and drop it', async (t) => {
  await cluster.nomad(['kv', 'put', 'user/1', '{"city": "<b>Oslo"}']);
  const page = await start(t, 'views');
  await button(page, 'New view').click();
  await page.getByLabel('Name').fill('by-city');
  await page.locator('textarea').fill("SELECT city, count(*) AS n FROM 'user/' GROUP BY city");
  await page.getByLabel('Prefix of its rows').fill('<i>/');
  const command = await page.locator('dialog section code').innerText();
  await assertAccessible(page, 'new view');
  await button(page, 'Create view').click();
  await page.getByRole('row', { name: /by-city.*Ready/ }).waitFor();
  await cluster.shell(command);
  await page.getByRole('link', { name: 'by-city' }).click();
  await page.locator('.tree').getByText('<b>Oslo').waitFor();
  await visit(page, 'views');
  await button(page, 'Drop view by-city').click();
  await button(page, 'Drop view').click();
  await page.getByText('There is no view').waitFor();
  assert.deepEqual((await cluster.json('v1/range?prefix=<i>/')).rows, []);
});

test('a backup and its schedule appear', async (t) => {
  const page = await start(t, 'backups');
  await page.getByText('no complete backup').waitFor();
  const location = join(cluster.directory, '<b>backups');
  await cluster.nomad(['backup', 'now', location]);
  await cluster.nomad(['backup', 'schedule', location, '--every', '2h', '--keep', '24h,7d']);
  await page.getByRole('row', { name: /Backup to .*<b>backups.*Done/ }).waitFor();
  await page.getByText('24h,7d').waitFor();
  assert.equal(await page.getByRole('cell', { name: '0', exact: true }).count(), 0, 'a backup does not count its keys');
  await cluster.shell(await page.getByText(/^nomad backup ls/).innerText());
  await assertAccessible(page, 'backups');
});

test('a traced request appears with its key and its stages', async (t) => {
  await cluster.nomad(['kv', 'put', `traced/${MARKUP}`, 'x', '--trace']);
  const page = await start(t, 'slow');
  await button(page.getByRole('row', { name: `write traced/${MARKUP}` }), /^Stages/).click();
  await page
    .locator('dialog')
    .getByRole('row', { name: /^admission/ })
    .waitFor();
  await assertAccessible(page, 'stages');
});
