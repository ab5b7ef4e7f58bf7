// Every dialog, against four real nodes. Valid input is applied twice: by the displayed command, and by the button.
// For invalid input, the request of the dry run is sent again as a real one, and must fail with the same error. The
// commands in the hint of that error must succeed.
import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { assertAccessible, assertSound, button, launch, open, settled, visit } from './browser.js';
import { Cluster, until } from './cluster.js';
import { SOURCE } from './mock.js';
import { keyPath } from './scenarios.js';

/**
 * The screen, the button that opens the dialog, and the input by the labels of the fields. True checks a box or presses
 * a button.
 * @typedef {[screen: string, opener: string | RegExp, input?: Record<string, string | true>]} Form
 */

const WAYS = /** @type {const} */ (['command', 'button']);
const cluster = new Cluster();
const browser = await launch();
/** @type {import('playwright-core').Page} */
let page;
/** @type {import('playwright-core').Locator} */
let dialog;
/** @type {import('playwright-core').Response} */
let lastDryRun;
/** The commands that have run. @type {string[]} */
const commands = [];
/** The commands from the hints of errors that have run. @type {Set<string>} */
const hints = new Set();

/** @param {string} line Arguments without spaces. */
const nomad = (line) => cluster.nomad([...line.split(' '), '--yes']);
/** @param {string} key */
const row = (key) => cluster.json(`v1/browse/key?key=${encodeURIComponent(key)}`);
/** @param {string} path */
const exists = async (path) => (await cluster.fetch(`v1/${path}`)).ok;

/** @type {(name: string, more?: object) => string} */
const schema = (name, more) => {
  const properties = { id: { type: 'integer', 'x-unique': true }, ...more };
  return JSON.stringify({ title: name, 'x-prefix': `${name}/`, properties }, null, '\t');
};

/** @param {string} id */
async function shard(id) {
  /** @type {{ leader: string, replicas: { node: string, role: string }[] }} */
  const { leader, replicas } = await cluster.json(`v1/shards/${id}`);
  const voters = replicas.filter(({ role }) => role === 'voter').map(({ node }) => node);
  const others = [...cluster.nodes.keys()].filter((node) => !voters.includes(node));
  return { leader, voters, others, follower: voters.findLast((node) => node !== leader) ?? '' };
}

/** @param {string} id */
const drained = (id) =>
  until(`${id} is empty`, async () =>
    (await cluster.json('v1/monitor')).nodes.some(
      (/** @type {any} */ one) => one.id === id && one.replicas_to_drain === 0,
    ),
  );

before(async () => {
  await cluster.bootstrap(['g', 'm', 't']);
  for (const setting of ['rebalance 0', 'balance_leaders 0', 'undo_window_ms 1s']) await nomad(`config set ${setting}`);
  for (let joined = 0; joined < 3; joined++) await cluster.join();
  await cluster.idle();
  const extraHTTPHeaders = { Authorization: `Bearer ${cluster.token}` };
  page = await open(browser, cluster.node('n1').url, { extraHTTPHeaders });
  dialog = page.locator('dialog');
  page.on('response', (response) => {
    if (/dry_run(=|":)true/.test(response.url() + response.request().postData())) lastDryRun = response;
  });
});
after(() => Promise.all([browser.close(), cluster.stop()]));

/**
 * Opens a dialog on a fresh page, fills it in, and returns the text of its dry run.
 * @param {Form} form
 */
async function fill([screen, opener, input = {}]) {
  await page.evaluate((hash) => history.replaceState(null, '', hash), `#/${screen}`);
  await page.reload();
  await button(page, opener).first().click();
  for (const [label, value] of Object.entries(input)) {
    const field = dialog.locator('label', { hasText: new RegExp(`^\\s*${label}`) }).locator('input, select, textarea');
    if (value === true) await field.or(button(dialog, label)).click();
    else if (await field.evaluate((element) => element.matches('select'))) await field.selectOption(value);
    else if ((await field.getAttribute('type')) === 'file') await field.setInputFiles(value);
    else await field.fill(value);
  }
  await settled(page);
  return dialog.locator('.dry-run[aria-busy=false]').innerText();
}

/** @param {import('playwright-core').Locator} within */
async function runCommand(within) {
  const command = await within.locator('code').last().innerText();
  commands.push(command);
  return cluster.shell(command);
}

/** Runs a hint that can be copied as it is, or else each command within its words. */
async function runHint() {
  const hint = (await lastDryRun.json()).try;
  const failure = dialog.locator('.dry-run .failure');
  assert.ok((await failure.innerText()).includes(hint), hint);
  const copyable = await failure.locator('code').allInnerTexts();
  const mentioned = hint.replace(' ROLE', ' reader').match(/\bnomad .*?(?=$|[,;)]| (?:shows|lists|to) )/g) ?? [];
  for (const command of copyable.length ? copyable : mentioned) {
    hints.add(command);
    await cluster.shell(`set -e; ${command}`);
  }
}

/**
 * Applies a dialog whose dry run must pass, and returns the text of that dry run.
 * @param {(typeof WAYS)[number]} way
 * @param {Form} form
 */
async function apply(way, form) {
  const shown = await fill(form);
  assert.equal(await dialog.locator('.failure').count(), 0, shown);
  const submit = dialog.locator('footer :is(.primary, .danger):enabled');
  await submit.waitFor();
  if (way === 'command') await runCommand(dialog);
  else {
    await submit.click();
    await page.locator('.notice, dialog .failure, dialog code:text-matches("^nnt1")').first().waitFor();
    assert.deepEqual(await page.locator(':is(.notice, dialog) .failure').allInnerTexts(), []);
  }
  await assertSound(page, String(form[1]));
  return shown;
}

/**
 * Asserts that the dry run, the real request and the command all refuse.
 * @param {RegExp} expected
 * @param {Form} form
 * @param {boolean} isSameText False for the dry runs of shards, which word their refusals themselves.
 */
async function refuse(expected, form, isSameText = true) {
  assert.match(await fill(form), expected);
  assert.ok(await dialog.locator('footer :is(.primary, .danger)').isDisabled());
  const request = lastDryRun.request();
  const real = (/** @type {string} */ text) => text.replace(/(dry_run(?:=|":))true/, '$1false');
  const body = request.postData();
  const conditions = Object.entries(request.headers()).filter(([name]) => name.startsWith('if-'));
  const response = await cluster.fetch(real(request.url().slice(cluster.node('n1').url.length)), {
    method: request.method(),
    headers: Object.fromEntries(conditions),
    body: body && real(body),
  });
  const essence = (/** @type {any} */ { status, code, because }) => ({ status, code, because: isSameText && because });
  assert.deepEqual(essence(await response.json()), essence(await lastDryRun.json()));
  await assert.rejects(runCommand(dialog));
  await runHint();
}

test('settings', async () => {
  /** @type {(name: string, value: string) => Form} */
  const change = (name, value) => [`settings?filter=${name}`, `Change ${name}`, { Value: value }];
  /** @type {(rate: string) => Form} */
  const limit = (rate) => ['migrations', 'Limit rate', { 'MiB per second': rate }];
  const setting = (/** @type {string} */ name) => cluster.json(`v1/config/${name}`);
  for (const way of WAYS) {
    assert.match(await apply(way, change('slow_ms', '2000')), /slow_ms would be 2s/);
    assert.equal((await setting('slow_ms')).value, 2000);
    await apply(way, change('slow_ms', ''));
    assert.equal((await setting('slow_ms')).is_set, false);
    for (const rate of [5, 0]) {
      await apply(way, limit(String(rate)));
      assert.equal((await setting('migration_bytes_per_s')).value, rate << 20);
    }
  }
  await refuse(/banana/, change('slow_ms', 'banana'));
  await refuse(/64GiB/, limit('99999999'));
  assert.match(await fill(change('replicas', '1')), /replicas falls from 3 to 1: the cluster deletes/);
  await assertAccessible(page, 'a warning');
});

test('roles, users and tokens', async () => {
  for (const way of WAYS) {
    // A command must not take a name for an option.
    const name = `-${way}`;
    const rules = ['read:shop/', "write:shop/it's/"];
    assert.match(await apply(way, ['access', 'Add role', { Name: name, Rules: rules.join('\n') }]), /allows: read/);
    assert.deepEqual((await cluster.json(`v1/roles/${name}`)).rules, rules);
    await apply(way, ['access', 'Add user', { Name: name, [name]: true }]);
    await apply(way, ['access', `Roles of ${name}`, { [name]: true, monitor: true }]);
    assert.deepEqual((await cluster.json(`v1/users/${name}`)).roles, ['monitor']);
    await apply(way, ['access', 'Create token', { User: name, Valid: '2' }]);
    const [token] = (await cluster.json(`v1/tokens?user=${name}`)).tokens;
    assert.equal(token.expires_at_ms - token.created_at_ms, 2 * 86_400_000);
    const [join] = (await cluster.json('v1/tokens?kind=join')).tokens;
    for (const { id } of [token, join]) {
      await apply(way, ['access', `Revoke ${id}`]);
      assert.ok(!JSON.stringify(await cluster.json('v1/tokens')).includes(id));
    }
    await apply(way, ['access', `Remove user ${name}`]);
    assert.ok(!(await exists(`users/${name}`)));
  }
  await refuse(/raed/, ['access', 'Add role', { Name: 'shop', Rules: 'raed:shop/' }]);
  await refuse(/already exists/, ['access', 'Add user', { Name: 'admin' }]);
  await refuse(/leave no user/, ['access', 'Roles of admin', { admin: true }]);
  await refuse(/leave no user/, ['access', 'Remove user admin']);
  await refuse(/ten years/, ['access', 'Create token', { Valid: '9999' }]);
});

test('two rules on one line are refused', () =>
  refuse(/several rules/, ['access', 'Add role', { Name: 'shop', Rules: 'read:shop/ write:shop/orders/' }]));

test('a change of your own roles warns of the lockout', async () => {
  await nomad('user add second --role admin');
  await nomad('user token second');
  assert.match(await fill(['access', 'Roles of admin', { admin: true }]), /you lose the access permission/);
});

test('keys and folders', async () => {
  const text = '{"family": "👩\u200d👩\u200d👧", "word": "می\u200cخواهم"}\n';
  const file = join(cluster.directory, 'a value.bin');
  writeFileSync(file, Buffer.from([0xff, 0]));
  for (const way of WAYS) {
    const key = `${way}\\/1`;
    await apply(way, ['keys', 'New key', { Key: key, Value: text }]);
    assert.deepEqual([(await row(key)).value, (await row(key)).expires_at_ms], [text, undefined]);
    await apply(way, [keyPath(key), 'Edit', { Expiry: 'In hours', TTL: '2' }]);
    const { value, expires_at_ms, now_ms } = await row(key);
    assert.deepEqual([value, Math.round((expires_at_ms - now_ms) / 3_600_000)], [text, 2]);
    await fill([keyPath(key), 'Edit']);
    assert.equal(await dialog.locator('textarea').inputValue(), text);
    await apply(way, [keyPath(key), 'Edit', { File: true, 'File with': file, Expiry: 'Default' }]);
    assert.deepEqual([(await row(key)).value_b64, (await row(key)).expires_at_ms], ['/wA=', undefined]);

    await nomad(`set add ${way}-set a b`);
    assert.match(await apply(way, [keyPath(`${way}-set`), 'Delete']), /Deleted elements\s+2/);
    assert.equal((await row(`${way}-set`)).status, 404);
    await nomad(`kv put ${way}\\/2 v`);
    assert.match(await apply(way, [keyPath(key), 'Delete folder']), /would delete 2 keys/);
    assert.equal((await row(key)).status, 404);
  }
  await page.locator('[data-undo]').click();
  await until('the folder is back', async () => (await row('button\\/2')).value === 'v');
  await nomad('class set cart/ persistent writes=available');
  await refuse(/writes=available/, ['keys', 'Delete folder', { Prefix: 'cart/' }]);
  await cluster.shell(`echo '{"title": "cart", "x-prefix": "cart/"}' | nomad schema apply -`);
  await refuse(/schema violation/, ['keys', 'New key', { Key: 'cart/1', Value: 'text' }]);
});

test('the commands that restore a prefix and all keys', async () => {
  await nomad('kv put past/1 old');
  const { at } = await cluster.json('v1/snapshot');
  await nomad('kv put past/1 new');
  for (const prefix of ['', 'past/']) {
    await page.keyboard.press('Escape');
    await visit(page, `keys?at=${at}&prefix=${Buffer.from(prefix).toString('base64url')}`);
    await page.reload();
    await page.locator('.past summary').click();
    await runCommand(page.locator('.past'));
  }
  assert.equal((await row('past/1')).value, 'new');
  await cluster.shell(String(commands.at(-1)).replace(' --dry-run', ''));
  assert.equal((await row('past/1')).value, 'old');
});

test('the undo of a job, and the keys that it keeps', async () => {
  for (const way of WAYS) {
    for (const at of [1, 2, 3]) await nomad(`kv put job-${way}/${at} old`);
    const { job } = await cluster.post('v1/kv/delete-prefix', { prefix: `job-${way}/` });
    await nomad(`kv put job-${way}/2 new`);
    const shown = await apply(way, ['jobs', `Undo job ${job}`]);
    assert.match(shown, new RegExp(`would revert 2 keys.*job-${way}/2`, 's'));
    const undo = await until('the undo is done', async () => {
      const last = (await cluster.json('v1/jobs')).jobs.findLast((/** @type {any} */ one) => one.changed === 2);
      return last?.undoes === job && last.settled && last.id;
    });
    await page.reload();
    await button(page, `Kept keys job ${undo}`).click();
    await dialog.getByRole('cell', { name: `job-${way}/2` }).waitFor();
    await assertAccessible(page, 'kept keys');
    assert.equal(await runCommand(dialog), `job-${way}/2\n`);
    await apply(way, ['jobs', `Kept keys job ${undo}`, { 'Restore their old values': true }]);
    await until('the old value is restored', async () => (await row(`restored/job-${way}/2`)).value === 'old');
    assert.equal((await row(`job-${way}/2`)).value, 'new');
    await refuse(/cannot undo/, ['jobs', `Kept keys job ${undo}`, { 'Restore their old values': true, Keys: '' }]);
  }
});

test('schemas and views', async () => {
  /** @type {(text: string) => Form} */
  const create = (text) => ['schemas', 'New schema', { JSON: text, 'Run the dry run': true }];
  /** @type {(query: string, target: string) => Form} */
  const view = (query, target) => ['views', 'New view', { Name: 'total', Query: query, Prefix: target }];
  for (const way of WAYS) {
    const name = `by${way}`;
    const details = `schemas?name=${name}`;
    await nomad(`kv put ${name}/1 {"id":1}`);
    await apply(way, create(schema(name)));
    await apply(way, [details, 'Edit', { JSON: schema(name, { age: {} }), 'Run the dry run': true }]);
    assert.equal((await cluster.json(`v1/schemas/${name}`)).version, 2);
    await refuse(/integer/, ['keys', 'New key', { Key: `${name}/2`, Value: '{"id": "two"}' }]);
    await refuse(/must be unique/, ['keys', 'New key', { Key: `${name}/2`, Value: '{"id": 1}' }]);
    await page.keyboard.press('Escape');
    await visit(page, details);
    await button(page, 'Check').click();
    assert.match(await runCommand(dialog), /1 row, 0 invalid/);
    assert.match(await apply(way, [details, 'Remove']), /at version 2, with 1 index/);
    assert.ok(!(await exists(`schemas/${name}`)));

    await apply(way, view(`SELECT count(*)\tFROM '${name}/'`, 'total/'));
    await until('the view is built', async () => (await cluster.json('v1/views/total')).state === 'ready');
    assert.match(await apply(way, ['views', 'Drop view total']), /delete 1 row under total\//);
    assert.ok(!(await exists('views/total')));
  }
  await refuse(/do.* not match/, create(schema('bybutton', { id: { type: 'string' } })));
  await refuse(/SELEC/, view('SELEC nonsense', 'total/'));
  await refuse(/overlaps/, view("SELECT count(*) FROM 'none/'", 'none/total/'));
});

test("the removal of a graph's schema names its effect", async () => {
  await nomad('graph create -g graph/');
  const graph = (await cluster.json('v1/schemas')).schemas.find((/** @type {any} */ one) => one.kind === 'graph');
  assert.match(await fill([`schemas?name=${graph.name}`, 'Remove']), /the graph graph\/ cannot be read/);
});

test('a version of a schema that the user has not seen is neither removed nor replaced', async () => {
  const store = (/** @type {string} */ body) => cluster.fetch('v1/schemas/seen', { method: 'PUT', body });
  await store(schema('seen'));
  await fill(['schemas?name=seen', 'Remove']);
  await store(schema('seen', { age: {} }));
  await button(dialog, 'Remove').click();
  await dialog.locator('.dry-run').getByText('at version 2, not at version 1').waitFor();
  await fill(['schemas?name=seen', 'Edit', { JSON: schema('seen', { mine: {} }), 'Run the dry run': true }]);
  await store(schema('seen', { theirs: {} }));
  await button(dialog, 'Apply').click();
  await dialog.getByLabel('Current schema').getByText('theirs').waitFor();
  await button(dialog, 'Keep my draft').click();
  await button(dialog, 'Apply').click();
  await page.locator('.notice').getByText('is at version 4').waitFor();
});

test('shards', async () => {
  for (const way of WAYS) {
    const { follower } = await shard('s3');
    await apply(way, ['shards/s3', 'Transfer leadership', { 'New leader': follower }]);
    await until('the leader has changed', async () => (await shard('s3')).leader === follower);
    for (const [opener, count] of /** @type {const} */ ([
      ['Split', 6],
      ['Merge', 5],
    ])) {
      await apply(way, ['shards/s4', opener, opener === 'Split' ? { First: "x y'" } : {}]);
      await until(`there are ${count} shards`, async () => (await cluster.json('v1/shards')).shards.length === count);
      await cluster.idle();
    }
    for (const id of ['s0', 's3']) {
      const { follower, others } = await shard(id);
      await apply(way, [`shards/${id}`, 'Move a replica', { From: follower, To: others[0] }]);
      await cluster.idle();
      await until(`${id} has moved`, async () => (await shard(id)).voters.includes(others[0]));
    }
  }
  await refuse(/s4/, ['shards/s4', 'Split', { First: 'a' }], false);
  await refuse(/s4/, ['shards/s4', 'Merge'], false);
  const vote = { shard: 's0', to: (await shard('s0')).follower };
  const send = (/** @type {object} */ body) =>
    cluster.fetch('v1/migrations', { method: 'POST', body: JSON.stringify(body) });
  assert.deepEqual([(await send({ ...vote, dry_run: true })).status, (await send(vote)).status], [409, 409]);
});

test('draining and rebalancing', async () => {
  const replicas = async () => (await cluster.json('v1/nodes/n2')).replicas;
  for (const way of WAYS) {
    await apply(way, ['overview', 'Drain n2']);
    await drained('n2');
    await nomad('node undrain n2');
    await cluster.idle();
    const before = await replicas();
    await apply(way, ['migrations', 'Rebalance']);
    await until('the plan is done', async () => (await cluster.json('v1/plans')).plans.at(-1).state === 'done');
    await cluster.idle();
    await until('n2 has replicas again', async () => (await replicas()) > before);
  }
});

test('stopping a plan, and cancelling its migration', async () => {
  // Random bytes cannot be compressed, so the copy lasts until it is paused.
  await cluster.nomad(['kv', 'put', 'ballast', '-'], createHash('shake256', { outputLength: 16 << 20 }).digest());
  await nomad('migrate limit 1MiB/s');
  for (const way of WAYS) {
    // The list of replicas can lag behind the last migration.
    const { made_for, changes } = await until('a move is planned', async () => {
      const { follower, others } = await shard('s1');
      return cluster.post('v1/plans', { move: { shard: 's1', from: follower, to: others[0] } }).catch(() => null);
    });
    const plan = (await cluster.post('v1/plans/apply', { made_for, changes })).id;
    const { id } = await until('the migration has started', async () =>
      (await cluster.json('v1/migrations')).migrations.find((/** @type {any} */ one) => !one.settled),
    );
    await cluster.post(`v1/migrations/${id}/pause`);
    await apply(way, ['migrations', `Stop ${plan}`]);
    assert.match((await cluster.json(`v1/plans/${plan}`)).state, /^stop/);
    await apply(way, ['migrations', `Cancel ${id}`]);
    await cluster.idle();
    assert.equal((await cluster.json(`v1/migrations/${id}`)).state, 'rolled_back');
  }
  await nomad('migrate limit none');
});

test('removing a node', async () => {
  await cluster.join();
  await cluster.idle();
  await refuse(/replica/, ['overview', 'Remove n2', { Type: 'n2' }]);
  // The hint has drained the node.
  await nomad('node undrain n2');
  for (const [at, way] of WAYS.entries()) {
    const id = `n${5 - at}`;
    await nomad(`node drain ${id} --wait`);
    await apply(way, ['overview', `Remove ${id}`, { Type: id }]);
    await until(`${id} is gone`, async () => (await cluster.json('v1/nodes')).nodes.length === 4 - at);
  }
  await refuse(/n3/, ['overview', 'Drain n3']);
  await nomad('node undrain n3');
});

test('the cancellation of a job', async () => {
  // A job cannot end while the only replica of its keys is frozen.
  await nomad('config set replicas 1');
  const only = (/** @type {string} */ id) =>
    until(`${id} has one replica`, async () => {
      const { voters } = await shard(id);
      return voters.length === 1 && voters[0];
    });
  for (const [id, node] of [
    ['s2', 'n3'],
    ['s4', 'n1'],
  ]) {
    const from = await only(id);
    await until('no job is left', async () => (await cluster.json('v1/meta?prefix=_/jobs/')).records.length === 0);
    if (from !== node) await nomad(`migrate --shard ${id} --to ${node}`);
  }
  await nomad('shard lead s0 --to n1');
  await nomad('kv put held/1 {"n":1}');
  await cluster.shell(`echo '{"title": "held", "x-prefix": "held/"}' | nomad schema apply -`);
  for (const way of WAYS) {
    const frozen = cluster.node('n3').process;
    frozen.kill('SIGSTOP');
    await cluster.shell(`nomad schema migrate held --set 'n = n + 1' --detach`);
    const { id } = (await cluster.json('v1/jobs')).jobs.at(-1);
    await cluster.post(`v1/jobs/${id}/pause`);
    frozen.kill('SIGCONT');
    assert.match(await apply(way, ['jobs', `Cancel job ${id}`]), /a cancellation of job \d+ would revert/);
    await until('the job is cancelled', async () => (await cluster.json(`v1/jobs/${id}`)).state === 'cancelled');
    assert.equal((await row('held/1')).value, '{"n":1}');
  }
});

test('the tests above have run the command of every dialog', () => {
  const files = readdirSync(SOURCE, { recursive: true, encoding: 'utf8' }).filter((path) => path.endsWith('.js'));
  const sources = files.map((path) => readFileSync(join(SOURCE, path), 'utf8'));
  const code = sources
    .filter((text) => /\w+Dialog\(/.test(text))
    .join('')
    .replace(/^\s*(\/\/|\/?\*).*$/gm, '');
  const verbs = [...code.matchAll(/(?:nomad |(?:nomad|keyCommand)\(['`])([a-z]+(?: [a-z]+)?)/g)].map(
    ([, verb]) => verb,
  );
  assert.ok(verbs.length > 25, `${verbs}`);
  assert.ok(hints.size >= 8, [...hints].join('; '));
  assert.deepEqual(
    verbs.filter((verb) => !commands.some((command) => command.includes(`nomad ${verb}`))),
    [],
  );
});
