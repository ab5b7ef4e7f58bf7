// Opens pages in Chromium, and checks what must hold for every page.
import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';
import axe from 'axe-core';
import { chromium } from 'playwright-core';

/** @typedef {import('playwright-core').Page} Page */

export const THEMES = /** @type {const} */ (['light', 'dark']);
export const WIDTHS = [360, 768, 1280, 1920];

/** @type {WeakMap<Page, string[]>} */
const complaints = new WeakMap();

export function launch() {
  const onPath = (process.env.PATH ?? '').split(delimiter).map((folder) => join(folder, 'chromium'));
  const executablePath = process.env.CHROMIUM ?? onPath.find(existsSync);
  assert.ok(executablePath, 'install chromium, or set CHROMIUM to its path');
  return chromium.launch({ executablePath });
}

/**
 * Opens a page in a new profile, and collects its exceptions and console errors, which include CSP violations.
 * @param {import('playwright-core').Browser} browser
 * @param {string} url
 * @param {import('playwright-core').BrowserContextOptions} [options]
 */
export async function open(browser, url, options) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, timezoneId: 'UTC', ...options });
  /** @type {string[]} */
  const errors = [];
  complaints.set(page, errors);
  page.setDefaultTimeout(30_000);
  page.on('pageerror', (error) => errors.push(String(error.stack)));
  page.on('console', (message) => {
    // Chromium logs every error response of the API, including those that the page expects and shows.
    const response = message.text().startsWith('Failed to load resource') && message.location().url.includes('/v1/');
    if (message.type() === 'error' && !response) errors.push(message.text());
  });
  page.on('dialog', (dialog) => {
    errors.push(`a script opened a dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  await page.goto(url);
  return page;
}

/**
 * @param {Page | import('playwright-core').Locator} within
 * @param {string | RegExp} name
 */
export const button = (within, name) => within.getByRole('button', { name, exact: true });

/**
 * Waits until the page has rendered, and no part of it is loading.
 * @param {Page} page
 */
export async function settled(page) {
  await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
  await page.locator('h1').waitFor();
  await page.locator('.late').first().waitFor({ state: 'detached' });
}

/**
 * Shows a screen without reloading the page.
 * @param {Page} page
 * @param {string} path
 */
export async function visit(page, path) {
  await page.evaluate((hash) => (location.hash = hash), `#/${path}`);
  await settled(page);
}

/**
 * Asserts that the page has logged no error, and that nothing makes it scroll sideways or sticks out of its panel.
 * @param {Page} page
 * @param {string} what
 */
export async function assertSound(page, what) {
  await settled(page);
  assert.deepEqual(complaints.get(page), [], `${what}: errors`);
  const overflowing = await page.evaluate(() =>
    [document.documentElement, ...document.querySelectorAll('.panel, dialog')]
      .filter((element) => element.scrollWidth > element.clientWidth + 1)
      .map((element) => `${element.tagName} ${element.textContent?.slice(0, 40)}`),
  );
  assert.deepEqual(overflowing, [], `${what}: horizontal overflow`);
  assert.equal(await page.locator('.crash').count(), 0, `${what}: the screen failed to render`);
}

/**
 * Like `assertSound`, and also asserts that axe-core finds nothing.
 * @param {Page} page
 * @param {string} what
 */
export async function assertAccessible(page, what) {
  await assertSound(page, what);
  if (await page.evaluate('!window.axe')) await page.evaluate(axe.source);
  /** @type {import('axe-core').Result[]} */
  const violations = await page.evaluate(
    `axe.run({ resultTypes: ['violations'], preload: false, rules: { 'target-size': { enabled: true } } })
      .then((results) => results.violations)`,
  );
  const findings = violations.map(
    ({ id, nodes }) => `${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`,
  );
  assert.deepEqual(findings, [], `${what}: accessibility`);
}
