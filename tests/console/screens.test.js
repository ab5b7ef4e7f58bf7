// Tests of the console against recorded data: every screen in every state, and the behavior that needs no cluster.
import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { assertAccessible, assertSound, launch, settled, THEMES, visit, WIDTHS } from './browser.js';
import { HOSTILE, HOSTILE_KEY, keyPath, links, SAMPLE_KEY, SCENARIOS, SCREENS, starter } from './scenarios.js';

const browser = await launch();
after(() => browser.close());

const start = starter(browser);

// Each page gets one combination of theme and width from axe-core, and the combinations rotate. `screenshots.js` checks
// all of them.
for (const [round, scenario] of /** @type {const} */ (['healthy', 'broken', 'hostile']).entries()) {
  test(`every screen fits every width and is accessible: ${scenario}`, async (t) => {
    const { page } = await start(t, scenario);
    for (const [at, screen] of SCREENS.entries()) {
      await visit(page, screen);
      for (const width of WIDTHS) {
        await page.setViewportSize({ width, height: 800 });
        await assertSound(page, `${screen} at ${width} px`);
      }
      await page.emulateMedia({ colorScheme: THEMES[(round + at) % 2] });
      await page.setViewportSize({ width: WIDTHS[(round * 2 + at) % 4], height: 800 });
      await assertAccessible(page, screen);
      assert.equal(await page.locator('main .failure').count(), 0, `${screen} shows an error`);
    }
  });
}

test('hostile text stays text on every screen', async (t) => {
  const { page } = await start(t, 'hostile');
  for (const screen of [...SCREENS, keyPath(HOSTILE_KEY)]) {
    await visit(page, screen);
    if (screen === 'migrations') await page.locator('.map svg').hover();
    const text = await page.locator('body').innerText();
    assert.match(text, /<img src=x onerror=alert\(1\)>.*\\x00\\u\{202e\}/, screen);
    assert.ok(!text.includes('\0') && !text.includes('\u202e'), `${screen} has an unescaped character`);
    assert.equal(await page.locator('img').count(), 0);
    await assertSound(page, screen);
  }
});

test('jobs show their progress, keep hostile text as text, and offer their actions', async (t) => {
  const job = { description: HOSTILE, user: HOSTILE, started_at_ms: 0, done: 0, changed: 3, kept: 0, settled: true };
  const running = { state: 'running', settled: false, phase: 'migrating', done: 250, total: 1000 };
  const jobs = [
    { ...job, id: 1, state: 'done', ended_at_ms: 1, actions: ['undo', 'forget'] },
    { ...job, id: 2, state: 'stopped', ended_at_ms: null, error: HOSTILE, actions: ['resume', 'cancel', 'forget'] },
    { ...job, id: 3, ...running, ended_at_ms: null, actions: ['pause', 'cancel', 'forget'] },
  ];
  const { page } = await start(t, 'healthy', '#/jobs', ({ scenario: { replies } }) => {
    replies['v1/jobs'] = { status: 200, body: { jobs } };
    const undo = { ...job, id: 4, state: 'queued', settled: false };
    replies['v1/jobs/4'] = { status: 200, body: undo };
    replies['v1/jobs/1/undo'] = { status: 200, body: { summary: 'would revert 3 keys', warnings: [], job: undo } };
    replies['v1/jobs/3/pause'] = { status: 200, body: { summary: 'job 3 is paused' } };
  });
  await page.getByText('Migrating 250 of 1,000').waitFor();
  assert.match(await page.locator('main').innerText(), /<img src=x onerror=alert\(1\)>.*\\x00\\u\{202e\}/);
  assert.equal(await page.locator('img').count(), 0);
  for (const width of WIDTHS) {
    await page.setViewportSize({ width, height: 800 });
    await assertSound(page, `jobs at ${width} px`);
  }
  await assertAccessible(page, 'jobs');
  await page.getByRole('button', { name: 'Pause job 3' }).click();
  await page.locator('.notice').getByText('job 3 is paused').waitFor();
  const [first] = await Promise.all([
    page.waitForRequest(/jobs\/1\/undo$/),
    page.getByRole('button', { name: 'Undo job 1' }).click(),
  ]);
  assert.deepEqual(first.postDataJSON(), { dry_run: true }, 'an undo asks first');
  await page.locator('dialog').getByRole('button', { name: 'Undo job' }).click();
  await page.locator('.notice').getByText('The undo of job 1 is queued').waitFor();
});

test('the first data is rendered within 300 ms, without a request', async (t) => {
  const { page } = await start(t, 'healthy', '', (mock) => (mock.drops = (path) => path.startsWith('v1/')));
  await page.getByRole('table', { name: 'Nodes' }).waitFor();
  // The page's own processor time is measured, because other tests share the machine.
  const session = await page.context().newCDPSession(page);
  await session.send('Performance.enable', { timeDomain: 'threadTicks' });
  await page.reload();
  await page.evaluate(async () => {
    while (!document.querySelector('.plot svg')) await new Promise(requestAnimationFrame);
  });
  const { metrics } = await session.send('Performance.getMetrics');
  const ms = (metrics.find(({ name }) => name === 'TaskDuration')?.value ?? 0) * 1000;
  t.diagnostic(`${ms.toFixed(0)} ms`);
  assert.ok(ms > 0 && ms < 300, `${ms} ms`);
});

test('an empty cluster shows the first commands', async (t) => {
  const { page } = await start(t, 'empty');
  await page.getByText('nomad kv put /greeting hello').waitFor();
  await assertAccessible(page, 'overview');
  for (const screen of SCREENS) await visit(page, screen).then(() => assertSound(page, screen));
});

test('a drained node shows no replicas, although it keeps a learner of the meta shard', async (t) => {
  const { page } = await start(t, 'healthy', '', ({ scenario }) => {
    const { nodes } = scenario.replies['v1/monitor'].body;
    Object.assign(nodes[2], { replicas: 8, replicas_to_drain: 7 });
    Object.assign(nodes[3], { replicas: 5, replicas_to_drain: null });
    Object.assign(nodes[4], { state: 'draining', replicas: 1, replicas_to_drain: 0 });
  });
  const table = page.getByRole('table', { name: 'Nodes' });
  await table.getByText('Draining').waitFor();
  const column = (await table.locator('thead th').allTextContents()).indexOf('Replicas') + 1;
  const shown = await table.locator(`tbody tr > :nth-child(${column})`).allTextContents();
  assert.deepEqual(shown.slice(2), ['7', '5', '0']);
});

test('a user without permissions learns what is missing and who can grant it', async (t) => {
  const { page, mock } = await start(t, 'no-permissions');
  for (const screen of SCREENS) {
    await visit(page, screen);
    const isOpen = /^(keys|schemas|views)/.test(screen);
    const expected = isOpen ? /Your roles allow these|person|by-city/ : /lacks the (monitor|access) .*can grant it/;
    assert.match(await page.locator('main').innerText(), expected, screen);
  }
  await assertAccessible(page, 'no permissions');
  assert.deepEqual(
    mock.requests.filter((request) => /v1\/(monitor|links|users|audit|backups|slow-requests|config)/.test(request)),
    [],
  );
});

test('3,000 shards: the worst come first, and the map has few elements', async (t) => {
  const { page } = await start(t, 'large', '#/shards');
  const rows = page.locator('tbody tr');
  assert.match(await rows.first().innerText(), /s3099.*No leader/s);
  assert.equal(await rows.count(), 200);
  await page.getByText('Show more').click();
  await rows.nth(399).waitFor();
  await page.getByPlaceholder('Filter').fill('ZONE/2500 ');
  await rows.nth(1).waitFor({ state: 'detached' });
  assert.match(await rows.innerText(), /s2600/);
  await visit(page, 'migrations');
  assert.ok((await page.locator('.map svg *').count()) < 100);
  await assertSound(page, 'migrations');
});

test('the links of three nodes are a table, and are requested only on their own screen', async (t) => {
  const { page, mock } = await start(t, 'healthy', '', ({ scenario }) => {
    scenario.replies['v1/links'] = links(3, true);
  });
  await settled(page);
  assert.ok(!mock.requests.includes('GET v1/links'));
  await page.getByRole('link', { name: 'Show links' }).click();
  await page.getByText('2 of 6 links up').waitFor();
  const cells = await page.getByRole('table', { name: 'Round trips' }).getByRole('cell').allTextContents();
  assert.deepEqual(
    cells.map((text) => text.replace(/^\W+(?=\w)/, '')),
    ['–', '3% lost', 'Down', '0.3 ms', '–', 'Down', 'Unknown', 'Unknown', '–'],
  );
  await assertAccessible(page, 'links');
});

test('100 nodes: the links are drawn with few elements, and one between running nodes is listed first', async (t) => {
  const { page } = await start(t, 'healthy', '#/overview/links', ({ scenario }) => {
    scenario.replies['v1/links'] = links(100, true);
  });
  const rows = page.locator('tbody tr');
  assert.match(await rows.first().innerText(), /n100 → n2.*Down.*7s.*no response within 400 ms/s);
  assert.equal(await page.locator('.matrix svg *').count(), 4);
  assert.equal((await page.locator('.matrix .bad').getAttribute('d'))?.match(/M/g)?.length, 100);
  await page.getByPlaceholder('Node, such as n1').fill('n7');
  await page.getByText('20 of 198 rows').waitFor();
  assert.match(await rows.nth(1).innerText(), /n1 → n7.*0\.3 ms/s);
  for (const width of [360, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await assertAccessible(page, `links at ${width} px`);
  }
});

test('the links show the error if the permission was revoked after the login', async (t) => {
  const { page } = await start(t, 'healthy', '#/overview/links', ({ scenario }) => {
    scenario.replies['v1/links'] = SCENARIOS['no-permissions']().replies['v1/monitor'];
  });
  await page.locator('main .failure').getByText('may not monitor').waitFor();
  await assertAccessible(page, 'links');
});

test('a large value and a large folder are loaded in part', async (t) => {
  const { page } = await start(t, 'large', `#/${keyPath('large')}`);
  await page.getByText('These are the first 64.0 KiB of 16.0 MiB').waitFor();
  assert.equal((await page.locator('.value-text').textContent())?.length, 65_536);
  await page.locator('.tree').getByText('many/').click();
  await page.getByText('Show more').click();
  await page.locator('.tree ul ul a').nth(399).waitFor();
  assert.equal(await page.locator('.tree ul ul a').count(), 400);
});

test('JSON is indented without rounding its numbers', async (t) => {
  const value = Buffer.from('{"ts":117852733440131071,"text":"a, {b}","none":[]}');
  const { page } = await start(
    t,
    'healthy',
    `#/${keyPath('a')}`,
    (mock) => (mock.scenario.rows = [{ key: Buffer.from('a'), value }]),
  );
  assert.equal(
    await page.locator('.value-text').textContent(),
    '{\n  "ts": 117852733440131071,\n  "text": "a, {b}",\n  "none": []\n}',
  );
});

test('after three missed responses the page turns gray, and then recovers', async (t) => {
  const { page, mock } = await start(t, 'healthy');
  mock.drops = (path) => path === 'v1/monitor';
  await page.locator('main.stale').waitFor();
  assert.match(await page.locator('.banner').innerText(), /n1 is not responding.*as of .*\d\d:\d\d:\d\d/s);
  assert.deepEqual(await page.locator('.banner a').allInnerTexts(), ['n2', 'n3', 'n4', 'n5']);
  await assertAccessible(page, 'stale');
  mock.drops = () => false;
  await page.locator('.banner').waitFor({ state: 'detached' });
});

test('a new problem is announced once', async (t) => {
  const { page, mock } = await start(t, 'healthy');
  await settled(page);
  mock.scenario = SCENARIOS.broken();
  const { text } = mock.scenario.replies['v1/monitor'].body.cluster.problems[0];
  await page.locator('.problems').getByText(text).waitFor();
  for (let polls = 0; polls < 2; polls++) await page.waitForResponse(/v1\/monitor/);
  assert.equal(await page.locator('#announcements').getByText(text).count(), 1);
});

test('the keys of nomad top work, and can be disabled', async (t) => {
  const { page } = await start(t, 'healthy');
  /** @param {string[]} keys */
  const press = async (...keys) => {
    for (const key of keys) await settled(page).then(() => page.keyboard.press(key));
    await settled(page);
    return page.locator('h1').innerText();
  };
  assert.equal(await press('4'), 'Shards');
  const second = await page.locator('tbody a').nth(1).innerText();
  assert.equal(await press('j', 'j', 'ArrowDown', 'k', 'Enter'), `Shards / ${second}`);
  assert.equal(await press('Escape', '/', 's', '5'), 'Shards');
  assert.equal(await page.getByPlaceholder('Filter').inputValue(), 's5');
  await press('Enter', 'Space');
  await page.getByText('The display is frozen as of').waitFor();
  await press('?');
  await assertAccessible(page, 'settings');
  await page.getByLabel('Enable shortcuts').uncheck();
  await page.getByRole('button', { name: 'Dark' }).click();
  await page.reload();
  assert.equal(await press('2'), 'Shards');
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(18, 19, 17)');
});

test('charts share a crosshair, leave gaps empty, and have a table', async (t) => {
  const { page } = await start(t, 'healthy', '#/load', ({ scenario }) => {
    const series = { reads_per_s: [1, 2, null, 4321] };
    Object.assign(scenario.replies['v1/history'].body, { points: 4, reporting: [1, 1, 0, 1], series });
  });
  const first = page.locator('.chart').first();
  assert.equal((await first.locator('.read .line').getAttribute('d'))?.match(/M/g)?.length, 2);
  await first.locator('svg').hover();
  await page.locator('.cursor').nth(7).waitFor({ state: 'attached' });
  await first.getByRole('button').click();
  await first.getByRole('cell', { name: '4.32k' }).waitFor();
  await assertAccessible(page, 'table');
});

test('a narrow screen keeps every action, with 44 px targets', async (t) => {
  const { page } = await start(t, 'healthy');
  for (const screen of [
    'overview',
    'migrations',
    'shards/s2',
    'access',
    'schemas?name=person',
    'views',
    'slow',
    'settings',
  ]) {
    await visit(page, screen);
    const buttons = page.locator('main button:visible');
    await page.setViewportSize({ width: 1280, height: 800 });
    const wide = await buttons.count();
    await page.setViewportSize({ width: 360, height: 800 });
    const heights = await buttons.evaluateAll((all) => all.map((button) => button.getBoundingClientRect().height));
    assert.equal(heights.length, wide, screen);
    assert.ok(Math.min(...heights) >= 44, screen);
  }
});

test("a proxy's error after a write is reported as an unknown outcome", async (t) => {
  const { page, mock } = await start(t, 'healthy', `#/${keyPath(SAMPLE_KEY)}`);
  await settled(page);
  mock.scenario.replies['v1/kv/edit?dry_run'] = { status: 200, body: {} };
  mock.scenario.replies['v1/kv/edit'] = { status: 502, body: '<h1>Bad Gateway</h1>' };
  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await page.locator('.notice').getByText('may or may not have been applied').waitFor();
  assert.equal(mock.requests.filter((request) => /^POST v1\/kv\/edit(?!.*dry_run)/.test(request)).length, 1);
});

test('after a failed import the page reloads once, and then reports the error', async (t) => {
  const { page, mock } = await start(t, 'healthy', '', (mock) => (mock.drops = (path) => path.endsWith('/chart.js')));
  await page.getByText('The page cannot load its scripts').waitFor();
  assert.equal(mock.requests.filter((request) => request === 'GET ').length, 2);
});

test('the reference lists every operation with a curl line', async (t) => {
  const { page, mock } = await start(t, 'healthy', 'docs');
  await settled(page);
  const { paths } = mock.scenario.replies['openapi.json'].body;
  const operations = Object.entries(paths).flatMap(([path, item]) =>
    Object.keys(item).map((method) => `${method.toUpperCase()} ${path}`),
  );
  assert.deepEqual((await page.locator('article h3').allTextContents()).sort(), operations.sort());
  assert.ok(
    (await page.locator('#put-v1-kv .command code').last().innerText()).startsWith(
      `curl -X PUT '${mock.url}v1/kv?key=`,
    ),
  );
  await page.setViewportSize({ width: 360, height: 800 });
  await assertSound(page, 'docs');
  await page.setViewportSize({ width: 1280, height: 800 });
  await page.getByPlaceholder('Filter operations').fill('/v1/kv');
  await page.locator('summary').first().click();
  await assertAccessible(page, 'docs');
});
