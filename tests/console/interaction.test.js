// Tests of paging, dialogs, the keyboard and the loading of screens, against the mock server.
import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { assertAccessible, assertSound, button, launch, settled, THEMES, visit } from './browser.js';
import { keyPath, SAMPLE_KEY, scope, starter } from './scenarios.js';

const browser = await launch();
after(() => browser.close());
const start = starter(browser);

const NARROW = { width: 380, height: 800 };

/**
 * Asserts that an element shows the hostile text as text, and that the page is accessible.
 * @param {import('playwright-core').Page} page
 * @param {string} selector
 * @param {string} what
 */
async function assertInert(page, selector, what) {
  await page.locator(selector).getByText('<img src=x onerror=alert(1)>').first().waitFor();
  const text = await page.locator(selector).innerText();
  assert.ok(!text.includes('\0') && !text.includes('\u202e'), `${what} has an unescaped character`);
  assert.equal(await page.locator('img').count(), 0, what);
  await assertAccessible(page, what);
}

test('every type of collection keeps hostile elements as text, on a narrow screen', async (t) => {
  const { page } = await start(t, 'hostile');
  await page.setViewportSize(NARROW);
  for (const [at, type] of ['set', 'map', 'sorted_set', 'stream'].entries()) {
    await page.emulateMedia({ colorScheme: THEMES[at % 2] });
    await visit(page, keyPath(`kinds/${type}`));
    await assertInert(page, '.elements', type);
  }
  await page.locator('.elements button').first().click();
  await page.locator('.elements [aria-expanded=true]').waitFor();
  await assertSound(page, 'a whole element');
  await visit(page, keyPath('kinds/list'));
  await assertSound(page, 'list');
});

test('the dialogs keep hostile text as text, on a narrow screen', async (t) => {
  const { page } = await start(t, 'hostile');
  await page.setViewportSize(NARROW);
  const dialogs = [
    ['slow', 'Stages of request a1'],
    ['settings', 'Change slow_ms'],
    ['schemas?name=person', 'Check'],
    ['schemas?name=person', 'Remove'],
    ['views', 'Drop view by-city'],
  ];
  for (const [at, [screen, name]] of dialogs.entries()) {
    await page.emulateMedia({ colorScheme: THEMES[at % 2] });
    await visit(page, screen);
    await button(page, name).click();
    await assertInert(page, 'dialog', name);
    await page.keyboard.press('Escape');
    await page.locator('dialog').waitFor({ state: 'detached' });
  }
});

test('the tree gives the type, class and TTL of a key, and other databases can only be read', async (t) => {
  const { page, mock } = await start(t, 'healthy', `#/${keyPath('kinds/login')}`);
  await page.getByRole('link', { name: 'login session · TTL 29m' }).waitFor();
  await page.getByRole('link', { name: 'sorted_set sorted set' }).waitFor();
  assert.match(await page.locator('.key-value .facts').innerText(), /Value.*Session.*TTL\s+29m 50s/s);
  await page.getByLabel('Database').selectOption('3');
  await page.getByRole('link', { name: 'elsewhere' }).click();
  await page.locator('.value-text').getByText('three').waitFor();
  assert.equal(await page.locator('.key-value .command, [download]').count(), 0, 'these would address database 0');
  await button(page, 'Delete').click({ force: true });
  await page.locator('.notice').getByText('Only Redis clients').waitFor();
  assert.ok(mock.requests.every((request) => request.startsWith('GET')));
});

test('a collection is paged by keyboard, and starts again when its snapshot has expired', async (t) => {
  const { page, mock } = await start(t, 'healthy', `#/${keyPath('kinds/list')}`);
  const items = page.locator('.elements td:last-child');
  await page.getByText('1 to 100 of 250').waitFor();
  await button(page, 'Next').focus();
  for (const range of ['101 to 200', '201 to 250']) {
    await page.keyboard.press('Enter');
    await page.getByText(`${range} of 250`).waitFor();
  }
  assert.deepEqual([await items.count(), await items.last().innerText()], [50, 'item 249']);
  assert.equal(await button(page, 'Next').getAttribute('aria-disabled'), 'true');
  await page.keyboard.press('Shift+Tab');
  await page.keyboard.press('Enter');
  await page.getByText('101 to 200 of 250').waitFor();
  assert.equal(await items.first().innerText(), 'item 100');

  mock.scenario.replies['v1/browse/key'] = { status: 410, body: { error: 'too old', code: 'too_old' } };
  await button(page, 'Next').click();
  await page.getByText('The snapshot of these pages has expired').waitFor();
  delete mock.scenario.replies['v1/browse/key'];
  await button(page, 'First').click();
  await page.getByText('1 to 100 of 250', { exact: true }).waitFor();
  assert.equal(await items.first().innerText(), 'item 0');
});

test('a restricted user is offered the allowed prefixes, and no others are requested', async (t) => {
  const { page, mock } = await start(t, 'no-permissions', `#/${keyPath('shop/carts/88')}`);
  await page.getByText('Your roles allow these prefixes').waitFor();
  assert.equal(await button(page, 'Edit').getAttribute('aria-disabled'), 'true');
  await visit(page, keyPath(SAMPLE_KEY));
  assert.equal(await button(page, 'Edit').getAttribute('aria-disabled'), null);
  await page.getByLabel('Key prefix').fill('user/');
  await page.getByText('You cannot read keys with this prefix').waitFor();
  const listed = mock.requests.filter((request) => request.includes('browse/keys'));
  const prefixOf = (/** @type {string} */ request) =>
    Buffer.from(/prefix_b64=([^&]*)/.exec(request)?.[1] ?? '', 'base64');
  assert.ok(listed.length > 0 && listed.every((request) => String(prefixOf(request)).startsWith('shop/')), `${listed}`);

  mock.scenario.replies['v1/browse'] = scope([], []);
  await button(page, 'Refresh').click();
  await page.getByText('Your roles do not allow reading any key').waitFor();
  await assertAccessible(page, 'keys');
});

test('the screens under More work by keyboard', async (t) => {
  const { page } = await start(t, 'healthy');
  /** @param {string[]} keys */
  const press = async (...keys) => {
    for (const key of keys) await settled(page).then(() => page.keyboard.press(key));
    await settled(page);
    return page.locator('h1:focus').innerText();
  };
  assert.equal(await press('9'), 'Schemas');
  assert.equal(await press('j', 'Enter'), 'Schemas / person');
  await page.getByLabel('Version').selectOption('1');
  await page.getByText('{"title": "person"}').waitFor();
  assert.equal(await press('Escape'), 'Schemas');
  await page.getByRole('link', { name: 'Slow requests' }).focus();
  assert.equal(await press('Enter'), 'Slow requests');
  await button(page, 'Slowest').click();
  await page.locator('tbody tr:first-child').getByText('timeout').waitFor();
  await page.keyboard.press('/');
  await page.keyboard.type('fsync');
  await page.locator('tbody tr').nth(1).waitFor({ state: 'detached' });
  for (const key of ['Enter', 'Enter']) await page.keyboard.press(key);
  await page.locator('dialog').getByText("The leader's disk").waitFor();
});

test('the header leaves most of a narrow screen to the page', async (t) => {
  const { page } = await start(t, 'healthy', '#/settings');
  await page.setViewportSize({ width: 360, height: 640 });
  await settled(page);
  const height = (await page.locator('.top').boundingBox())?.height;
  assert.ok(height && height < 640 / 3, `${height} px`);
});

test('a change of a setting shows its warning', async (t) => {
  const { page } = await start(t, 'healthy', '#/settings?filter=slow_ms', ({ scenario }) => {
    scenario.replies['v1/config/slow_ms'].headers = { ETag: '"7"', 'Nomad-Warning': '<b>n3</b> has not confirmed' };
  });
  await button(page, 'Change slow_ms').click();
  assert.equal(await button(page, 'Change replicas').count(), 0);
  await page.getByLabel('Value', { exact: true }).fill('1s');
  const [request] = await Promise.all([
    page.waitForRequest((one) => one.method() === 'PUT' && !one.url().includes('dry_run')),
    button(page, 'Save').click(),
  ]);
  assert.deepEqual([request.headers()['if-match'], request.postDataJSON()], ['"7"', { value: '1s' }]);
  await page.locator('.notice').getByText('<b>n3</b> has not confirmed').waitFor();
});

test('a screen is loaded on its first use, and a failure leaves the others working', async (t) => {
  const { page, mock } = await start(t, 'healthy');
  await settled(page);
  assert.ok(!mock.requests.some((request) => /screens\/(keys|views)\.js/.test(request)));
  mock.drops = (path) => path.endsWith('/views.js');
  await visit(page, 'views');
  await page.getByText('cannot load this screen').waitFor();
  await visit(page, 'shards');
  await page.getByRole('table').waitFor();
  mock.drops = () => false;
  await visit(page, 'views');
  await button(page, 'Reload the page').click();
  await page.getByRole('link', { name: 'by-city' }).waitFor();
});
