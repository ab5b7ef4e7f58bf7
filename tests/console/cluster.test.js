// The console's main paths, against a real cluster of four nodes. The tests run in order; the last two kill nodes.
import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { after, before, test } from 'node:test';
import { timestampToMs } from '../../src/gateway/http/console/format.js';
import { assertAccessible, assertSound, button, launch, open, settled, visit } from './browser.js';
import { Cluster, until } from './cluster.js';
import { CSP } from './mock.js';
import { keyPath, SCREENS } from './scenarios.js';

const PASSWORD = 'correct horse battery';
const cluster = new Cluster();
const browser = await launch();

before(async () => {
  await cluster.bootstrap(['m']);
  await cluster.nomad(['config', 'set', 'rebalance', '0']);
  for (let joined = 0; joined < 3; joined++) await cluster.join();
  await cluster.nomad(['user', 'add', 'ann', '--role', 'monitor', '--role', 'reader']);
  await cluster.nomad(['user', 'password', 'ann'], `${PASSWORD}\n`);
  await cluster.idle();
});
after(() => Promise.all([browser.close(), cluster.stop()]));

/**
 * Logs in as `admin` with a token, or as `ann` with a password.
 * @param {import('node:test').TestContext} t
 * @param {'admin' | 'ann'} user
 * @param {string} path
 */
async function logIn(t, user, path) {
  const page = await open(browser, `${cluster.node('n1').url}#/${path}`);
  t.after(() => page.close());
  if (user === 'admin') await button(page, 'Token').click();
  else await page.getByLabel('User').fill(user);
  await page.locator('[type=password]').fill(user === 'admin' ? cluster.token : PASSWORD);
  await button(page, 'Log in').click();
  await page.locator('.tabs').waitFor();
  return page;
}

/** @param {string} shard */
async function voters(shard) {
  /** @type {{ replicas: { node: string, role: string }[] }} */
  const { replicas } = await cluster.json(`v1/shards/${shard}`);
  return replicas
    .filter(({ role }) => role === 'voter')
    .map(({ node }) => node)
    .sort()
    .join(' ');
}

test('a wrong password is refused, and the page has the policy that the mock server assumes', async (t) => {
  assert.equal((await cluster.fetch('')).headers.get('Content-Security-Policy'), CSP);
  const page = await open(browser, cluster.node('n1').url);
  t.after(() => page.close());
  await page.getByLabel('User').fill('ann');
  await page.locator('[type=password]').fill('not the password');
  await button(page, 'Log in').click();
  await page.locator('.failure').waitFor();
  await assertAccessible(page, 'login');
});

test('move a replica, and undo the migration', async (t) => {
  const original = await voters('s2');
  const page = await logIn(t, 'admin', 'migrations');
  await button(page, 'Move a replica').click();
  await page.locator('dialog select').first().selectOption('s2');
  await page
    .locator('.dry-run[aria-busy=false]')
    .getByText(/^s2 would move/)
    .waitFor();
  assert.match(await page.locator('dialog code').innerText(), /^nomad migrate --shard s2 --from n\d --to n\d$/);
  await assertAccessible(page, 'dialog');
  assert.equal(await voters('s2'), original, 'the dry run changes nothing');
  await button(page, 'Move').click();

  const finished = page.getByRole('table', { name: 'Finished migrations' });
  const undo = button(finished, /^Undo \d+[sm]/).first();
  await undo.waitFor();
  await until('the replica has moved', async () => (await voters('s2')) !== original);
  await assertAccessible(page, 'migrations');
  await undo.click();
  await finished.getByText('Undone').waitFor();
  await until('the replica is back', async () => (await voters('s2')) === original);

  await visit(page, 'shards/s2');
  await page.getByRole('table', { name: 'Events' }).getByRole('cell', { name: 'admin', exact: true }).first().waitFor();
  await assertAccessible(page, 'shard');
});

test('pause a migration, undo the pause, and cancel the migration', async (t) => {
  // Random bytes cannot be compressed, so the copy takes half a minute at the lowest rate.
  for (const key of ['ballast/1', 'ballast/2']) {
    await cluster.nomad(
      ['kv', 'put', key, '-'],
      createHash('shake256', { outputLength: 16 << 20 })
        .update(key)
        .digest(),
    );
  }
  await cluster.nomad(['migrate', 'limit', '1MiB/s']);
  const original = await voters('s1');
  const page = await logIn(t, 'admin', 'shards/s1');
  await button(page, 'Move a replica').click();
  await button(page, 'Move').click();
  const active = page.getByRole('table', { name: 'Migrations in progress' });
  await button(active, /^Pause/).click();
  await active.getByText('Paused').waitFor();
  await page.locator('[data-undo]').click();
  await button(active, /^Pause/).waitFor();
  await button(active, /^Cancel/).click();
  await button(page, 'Cancel migration').click();
  await active.waitFor({ state: 'detached' });
  assert.equal((await cluster.json('v1/migrations')).migrations.at(-1).state, 'rolled_back');
  assert.equal(await voters('s1'), original);
});

test('edit a binary key, restore an earlier version, and undo a delete', async (t) => {
  const key = 'bin/\\xff\\x00+%2F\\u{202e}';
  const stored = () => cluster.nomad(['kv', 'get', '--escaped', key, '-o', 'raw'], undefined, 'hex');
  await cluster.nomad(['kv', 'put', '--escaped', key, '-', '--ttl', '1h'], Buffer.from('fe000d0a', 'hex'));
  const page = await logIn(t, 'admin', 'keys');
  await page.getByLabel('Key prefix').fill('bin/\\xff');
  await page.getByRole('link', { name: key }).click();
  await button(page, 'Edit').click();
  assert.equal(await page.locator('textarea').inputValue(), 'fe 00 0d 0a');
  await page.locator('textarea').fill('fe 00 0d 0a 80');
  const command = await page.locator('dialog code').innerText();
  await assertAccessible(page, 'editor');
  await button(page, 'Save').click();
  await page.locator('.value-text').getByText('0a 80').waitFor();
  assert.equal(await stored(), 'fe000d0a80');
  assert.doesNotMatch(await page.locator('.key-value .facts').innerText(), /Never/, 'the edit keeps the expiry');

  await page.getByText('Previous version').click();
  await button(page, 'Restore this version').waitFor();
  await assertAccessible(page, 'earlier version');
  await button(page, 'Restore this version').click();
  await page.locator('.notice').getByText('Restored').waitFor();
  await page.locator('.value-text').getByText('0a 80').waitFor({ state: 'detached' });
  assert.equal(await stored(), 'fe000d0a');

  await button(page, 'Delete').click();
  await page.getByText('The key does not exist').waitFor();
  await assert.rejects(stored());
  await page.locator('[data-undo]').last().click();
  await button(page, 'Edit').waitFor();
  assert.equal(await stored(), 'fe000d0a');

  await cluster.shell(command);
  assert.equal(await stored(), 'fe000d0a80', 'the equivalent command has the same effect');
  // The page still shows the version from before the command.
  await button(page, 'Delete').click();
  await page.locator('.notice .failure').waitFor();
  assert.equal(await stored(), 'fe000d0a80', 'a version that the user has not seen is not deleted');
});

test('create a key, and see it disappear as the time slider moves back', async (t) => {
  const { at } = await cluster.json('v1/snapshot');
  const page = await logIn(t, 'admin', `keys?at=${at}`);
  await button(page, 'New key').click();
  await page.locator('dialog').getByLabel('Key', { exact: true }).fill('new/a&b=c #+');
  await page.locator('textarea').fill('first');
  await button(page, 'Save').click();
  await page.locator('.value-text').getByText('first').waitFor();
  assert.equal(await cluster.nomad(['kv', 'get', 'new/a&b=c #+', '-o', 'raw']), 'first');
  // One second before the snapshot is before the write, and well within the retained history.
  await page.getByRole('slider').fill(String(Math.floor((timestampToMs(at) - Date.now()) / 1000) - 1));
  await page.getByText('The key did not exist at this time').waitFor();
  await page.locator('.tree').getByText('new/').waitFor({ state: 'detached' });
});

test('an HTML value does not run as a page, and an empty value is shown', async (t) => {
  await cluster.nomad(['kv', 'put', 'page.html', '<script>alert(1)</script>']);
  await cluster.nomad(['kv', 'put', 'empty', '']);
  const page = await logIn(t, 'admin', keyPath('empty'));
  await page.getByText('The value is empty').waitFor();
  await visit(page, keyPath('page.html'));
  const href = await page.getByRole('link', { name: 'Download' }).getAttribute('href');
  await assert.rejects(page.goto(cluster.node('n1').url + href), /Download is starting|ERR_ABORTED/);
  await assertSound(page, 'keys');
});

test('run a query, explain it, and see the position of a mistake', async (t) => {
  await cluster.nomad(['kv', 'put', 'person/1', '{"name": "<b>Ada</b>", "id": 9007199254740993}']);
  const page = await logIn(t, 'ann', 'query');
  await settled(page);
  await page.getByLabel('Statement').fill("SELECT name, id, age FROM 'person/'");
  await button(page, 'Run').click();
  await page
    .getByText(/^1 row; 1 read/)
    .first()
    .waitFor();
  assert.deepEqual(await page.locator('.result td').allInnerTexts(), ['<b>Ada</b>', '9007199254740993', 'NULL']);
  await assertSound(page, 'query');
  await assertAccessible(page, 'query');
  await button(page, 'Explain').click();
  await page.getByText("all keys under 'person/' in 1 shard").waitFor();
  await page.getByLabel('Statement').fill("SELECT nmae FROM 'person/'");
  await page.keyboard.press('Control+Enter');
  await page.getByText('no row has the field nmae; did you mean name?').waitFor();
  await page.getByLabel('Statement').fill('SELECT name FROM 7');
  await page.keyboard.press('Control+Enter');
  await page
    .locator('.failure')
    .getByText(/column 18: expected a key prefix/)
    .waitFor();
});

test('run a Cypher query, and see its result as a drawing unless it is large', async (t) => {
  await cluster.nomad(['graph', 'create', '--graph', '/people/']);
  const chain = Array.from({ length: 60 }, (_, n) => `${n},next,${n + 1}\n`).join('');
  const edges = `from,type,to\n<b>ada</b>,knows,bob\nbob,knows,<b>ada</b>\nbob,knows,bob\n${chain}`;
  await cluster.nomad(['graph', 'import', '--graph', '/people/', '--create-vertices', '-'], edges);
  const page = await logIn(t, 'ann', 'query');
  await button(page, 'Cypher').click();
  await button(page, 'Run').click();
  await page.getByText('there is no graph at /graph/').waitFor();
  await page.getByLabel('Prefix of the graph').fill('/people/');
  await page.getByLabel('Statement').fill('MATCH p = (a)-[r:knows]->() RETURN p, a, [r]');
  await button(page, 'Run').click();
  await page.getByText('2 vertices, 3 edges').waitFor();
  assert.deepEqual((await page.locator('.vertex text').allTextContents()).sort(), ['<b>ada</b>', 'bob']);
  assert.equal(await page.locator('.edge path').count(), 3);
  assert.doesNotMatch(await page.locator('.drawing').innerHTML(), /NaN|Infinity/);
  await assertSound(page, 'graph');
  await assertAccessible(page, 'graph');
  await page.getByLabel('Statement').fill('MATCH (a) RETURN a');
  await button(page, 'Run').click();
  await page.getByText('A drawing has at most 50 vertices').waitFor();
  assert.equal(await page.locator('.result tbody tr').count(), 63);
});

test('a denied action names the permission, and appears in the audit log', async (t) => {
  await cluster.nomad(['kv', 'put', 'guarded', 'original']);
  const page = await logIn(t, 'ann', 'overview');
  const drain = button(page, 'Drain n2');
  assert.equal(await drain.getAttribute('aria-disabled'), 'true');
  await drain.click({ force: true });
  await page
    .locator('.notice')
    .getByText(/ann lacks the operate permission.*access permission can grant it/)
    .waitFor();
  assert.equal(await page.locator('dialog').count(), 0);
  await assertAccessible(page, 'overview');

  await visit(page, keyPath('guarded'));
  await button(page, 'Delete').click({ force: true });
  await page.locator('.notice').getByText('ann lacks the write permission').waitFor();
  assert.equal(await page.evaluate(async () => (await fetch('v1/kv?key=guarded', { method: 'DELETE' })).status), 403);
  assert.equal(await cluster.nomad(['kv', 'get', 'guarded', '-o', 'raw']), 'original');
  await button(page, 'Log out').click();
  await button(page, 'Log in').waitFor();

  const admin = await logIn(t, 'admin', 'access');
  await admin
    .getByRole('table', { name: 'Audit log' })
    .getByRole('row', { name: /ann.*Forbidden/ })
    .first()
    .waitFor();
  await admin.getByLabel('Key', { exact: true }).fill('guarded');
  const allowed = admin.getByRole('table', { name: 'Users with the permission' }).locator('td:first-child');
  await allowed.first().waitFor();
  assert.deepEqual(await allowed.allInnerTexts(), ['admin']);
  await assertAccessible(admin, 'access');
});

test('add a role and a user, and create and revoke a token', async (t) => {
  const page = await logIn(t, 'admin', 'access');
  const dialog = page.locator('dialog');
  await button(page, 'Add role').click();
  await dialog.getByLabel('Name').fill('shop');
  await dialog.getByLabel('Rules').fill('read:shop/');
  await button(dialog, 'Add role').click();
  await button(page, 'Remove role shop').waitFor();
  await button(page, 'Add user').click();
  await dialog.getByLabel('Name').fill('bob');
  await dialog.getByLabel('shop').check();
  await button(dialog, 'Add user').click();
  await button(page, 'Remove user bob').waitFor();
  await button(page, 'Create token').click();
  await dialog.locator('select').selectOption('bob');
  await button(dialog, 'Create token').click();
  const token = await dialog.getByText(/^nnt1/).innerText();
  await button(dialog, 'Close').click();
  const whoami = () => cluster.fetch('v1/whoami', { headers: { Authorization: `Bearer ${token}` } });
  await until('the token is accepted', async () => (await whoami()).ok);
  assert.deepEqual((await (await whoami()).json()).roles, ['shop']);
  await button(page.getByRole('row', { name: /bob/ }), /^Revoke/).click();
  await button(dialog, 'Revoke').click();
  await until('the token is refused', async () => (await whoami()).status === 401);
  await assertSound(page, 'access');
});

test('every screen and every dry run works with live responses', async (t) => {
  const page = await logIn(t, 'admin', 'overview');
  for (const screen of SCREENS) {
    await visit(page, screen);
    await assertSound(page, screen);
    assert.deepEqual(await page.locator('main .failure').allInnerTexts(), [], screen);
  }
  const dialogs = {
    overview: ['Drain n4', 'Remove n4'],
    migrations: ['Rebalance', 'Limit rate'],
    'shards/s1': ['Transfer leadership', 'Split', 'Merge'],
  };
  for (const [screen, names] of Object.entries(dialogs)) {
    await visit(page, screen);
    for (const name of names) {
      await button(page, name).click();
      if (name.startsWith('Remove')) await page.locator('dialog [type=checkbox]').check();
      if (name === 'Limit rate') await page.getByLabel('MiB per second').fill('5');
      await page.locator('.dry-run[aria-busy=false]').waitFor();
      await assertSound(page, name);
      assert.deepEqual(await page.locator('dialog .failure').allInnerTexts(), [], name);
      if (name.startsWith('Remove')) {
        assert.ok(await page.locator('dialog .danger').isDisabled());
        await page.getByLabel('Type n4 to confirm').fill('n4');
        await page.locator('dialog .danger:enabled').waitFor();
      }
      await page.keyboard.press('Escape');
      await page.locator('dialog').waitFor({ state: 'detached' });
    }
  }
  assert.deepEqual(
    (await cluster.json('v1/nodes')).nodes.map((/** @type {any} */ node) => node.state),
    Array(4).fill('up'),
  );
});

test('the server accepts the curl lines of the reference', async (t) => {
  const page = await open(browser, `${cluster.node('n1').url}docs`);
  t.after(() => page.close());
  await page.getByLabel('Send the token').check();
  await settled(page);
  assert.deepEqual(await page.locator('article > .command code', { hasText: /\/\{\w+\}/ }).allTextContents(), []);
  // The other operations would drain nodes or remove users.
  const safe = 'article:is([id^=get-], [id*=-v1-kv], #post-v1-txn, #post-v1-batch, #post-v1-plans, #post-v1-publish)';
  const lines = await page.locator(`${safe} > .command:last-of-type code`).allTextContents();
  assert.ok(lines.length > 30, `${lines.length} lines`);
  const refused = [];
  for (const line of lines) {
    const quiet = `${line} --silent --noproxy '*' --output /dev/null --write-out '%{http_code}'`;
    // An event stream never ends, so curl leaves it at the time limit, with exit code 28.
    const limit = line.startsWith('curl -N ') ? '--max-time 2 || [ $? = 28 ]' : '--max-time 60';
    const status = await cluster.shell(`${quiet} ${limit}`);
    // An example can name an object that this cluster lacks.
    if (!/^(2..|404|409)$/.test(status)) refused.push(`${status} ${line}`);
  }
  assert.deepEqual(refused, []);
});

test('find an unhealthy node, and the command that explains it', async (t) => {
  const page = await logIn(t, 'admin', 'overview');
  await page
    .getByRole('table', { name: 'Nodes' })
    .getByRole('row', { name: /n4.*Up/ })
    .waitFor();
  await cluster.kill('n4');
  await page
    .getByRole('table', { name: 'Nodes' })
    .getByRole('row', { name: /n4.*Silent/ })
    .waitFor();
  const problem = page.locator('.problems li', { hasText: /n4 is silent/ }).first();
  assert.match(await problem.innerText(), /Since \d\d:\d\d:\d\d/);
  assert.match(await cluster.shell(await problem.locator('code').innerText()), /n4/);
  await assertAccessible(page, 'overview');
});

test('log in without a quorum, and see which nodes are missing', async (t) => {
  await Promise.all([cluster.kill('n2'), cluster.kill('n3')]);
  const page = await logIn(t, 'ann', 'overview');
  await page.getByRole('heading', { name: 'The cluster has no quorum' }).waitFor();
  const nodes = page.getByRole('table', { name: 'Nodes' });
  for (const state of [/n1.*Up/, /n2.*(Silent|Unknown)/, /n3.*(Silent|Unknown)/])
    await nodes.getByRole('row', { name: state }).waitFor();
  await assertAccessible(page, 'overview');
  await visit(page, 'load');
  await page.getByText(/The charts lack the history of n2/).waitFor();
  await assertSound(page, 'load');
});
