// Checks of the console's source files, and of the modules that need no browser.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { createHash } from 'node:crypto';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { gzipSync } from 'node:zlib';
import * as bytes from '../../src/gateway/http/console/bytes.js';
import * as format from '../../src/gateway/http/console/format.js';
import { SOURCE } from './mock.js';

const read = (/** @type {string} */ path) => readFileSync(join(SOURCE, path), 'utf8');
const scripts = readdirSync(SOURCE, { recursive: true, encoding: 'utf8' }).filter((path) => path.endsWith('.js'));

/** The modules that the first page loads: those that `app.js` imports statically, directly or not. */
function modules() {
  const found = new Set(['app.js']);
  for (const path of found) {
    for (const [, target] of read(path).matchAll(/ from '(\..*)';$/gm)) found.add(join(path, '..', target));
  }
  return [...found].sort();
}

/** Seeded byte strings that are rich in special characters and in nearly valid UTF-8. */
function* samples(count = 2000) {
  const pieces = [
    '\\',
    'x41',
    "'",
    '"',
    '$(',
    ' ',
    '-',
    '\0',
    '\r\n',
    '\u202e',
    '\ufeff',
    'é',
    '😀',
    '\\u{41}',
    '\u0085',
  ];
  for (let seed = 0; seed < count; seed++) {
    const random = createHash('sha256').update(String(seed)).digest();
    const parts = [...random.subarray(0, 1 + (seed % 12))].map((byte, at) =>
      byte % 3 ? Buffer.from(pieces[byte % pieces.length]) : random.subarray(at + 12, at + 14),
    );
    yield Uint8Array.from(Buffer.concat(parts));
  }
}

test('no module turns text into markup', () => {
  const sinks =
    /innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|createContextualFragment|srcdoc|setHTML/i;
  for (const path of scripts.filter((path) => !path.startsWith('vendor'))) assert.doesNotMatch(read(path), sinks, path);
});

test('the page preloads exactly the modules that it needs at first', () => {
  const preloaded = [...read('index.html').matchAll(/rel="modulepreload" href="\{\{assets\}\}\/(.*?)"/g)];
  assert.deepEqual(preloaded.map(([, path]) => path).sort(), modules());
});

test('the scripts of the first page take less than 65 KB, compressed one by one', (t) => {
  const total = ['boot.js', ...modules()].reduce((sum, path) => sum + gzipSync(read(path)).length, 0);
  t.diagnostic(`${total} bytes`);
  assert.ok(total < 65_000, `${total} bytes`);
});

test('the vendored file has the documented hash and versions', () => {
  const notes = read('vendor/LICENSES');
  assert.ok(notes.includes(`SHA-256: ${createHash('sha256').update(read('vendor/preact.js')).digest('hex')}`));
  const { packages } = JSON.parse(readFileSync(join(import.meta.dirname, 'package-lock.json'), 'utf8'));
  for (const name of ['preact', '@preact/signals', '@preact/signals-core', 'htm', 'esbuild']) {
    assert.ok(notes.includes(`${name} ${packages[`node_modules/${name}`].version}`), name);
  }
});

test('escaping matches the CLI', () => {
  assert.equal(bytes.escape(Uint8Array.from(Buffer.from('\x1b[31mred\x07\xff', 'latin1'))), '\\x1b[31mred\\x07\\xff');
  assert.equal(bytes.escape('a\u202eb\u009bc'), 'a\\u{202e}b\\u{9b}c');
  assert.equal(bytes.escape('a\nb\\n'), 'a\\nb\\\\n');
  for (const invalid of ['\\', '\\0', '\\x0', '\\u{}', '\\u{d800}', '\\u{e9'])
    assert.equal(bytes.unescape(invalid), null);
});

test('names that differ only in their spaces look different', () => {
  const shown = ['a', 'a ', ' a', 'a b', 'a  b', 'a\u00a0b'].map((name) => bytes.escapeName(bytes.fromText(name)));
  assert.deepEqual(shown, ['a', 'a\\x20', '\\x20a', 'a b', 'a\\x20\\x20b', 'a\\u{a0}b']);
});

test('every form of a key or value preserves its bytes', () => {
  for (const sample of samples()) {
    assert.doesNotMatch(bytes.escape(sample), /[\p{Cc}\u202e\ufeff]/u);
    assert.deepEqual(bytes.unescape(bytes.escape(sample)), sample);
    assert.deepEqual(bytes.unescape(bytes.escapeName(sample)), sample);
    assert.deepEqual(bytes.fromBase64(bytes.toBase64(sample)), sample);
    assert.deepEqual(bytes.fromHex(Array.from(sample, bytes.hex).join(' ')), sample);
    const text = bytes.editableText(sample);
    if (text !== null) assert.deepEqual(bytes.fromText(text.replaceAll('\r', '')), sample);
  }
});

test('a shell passes a copied key on as one argument', () => {
  const keys = [...samples(200)];
  const script = ['nomad() { printf "%s\\n" "${@: -1}"; }', ...keys.map((key) => bytes.keyCommand('kv get', key))];
  const printed = execFileSync('bash', ['-c', script.join('\n')], { encoding: 'utf8' });
  assert.equal(printed, keys.map((key) => `${bytes.escape(key)}\n`).join(''));
});

test('a shell passes on any text as it is shown', () => {
  const texts = [...samples(400)].flatMap((sample) => bytes.toText(sample)?.replaceAll('\0', '') ?? []);
  const words = texts.map((text) => bytes.escape(bytes.quote(text), '\\\n'));
  const printed = execFileSync('bash', ['-c', `printf '%s\\0' ${words.join(' ')}`], { encoding: 'utf8' });
  assert.deepEqual(printed.split('\0').slice(0, -1), texts);
});

test('timestamps above 2^53 are not rounded', () => {
  assert.equal(format.msToTimestamp(1_798_290_000_001), '117852733440131071');
  assert.equal(format.timestampToMs('117852733440131071'), 1_798_290_000_001);
});

test('settings are not rounded', () => {
  const times = [0, 300, 90_000, 86_400_000].map((ms) => format.settingText(ms, 'ms'));
  assert.deepEqual(times, ['0', '300ms', '90s', '1d']);
  assert.deepEqual([format.settingText(1536 << 10, 'bytes'), format.settingText(1024, 'count')], ['1536KiB', '1024']);
});

test('numbers are rounded for display', () => {
  assert.deepEqual([0, 0.256, 999, 999.6, 12_345, null].map(format.compact), ['0', '0.26', '999', '1k', '12.3k', '–']);
  assert.deepEqual([1023, 64 << 20].map(format.size), ['1023 B', '64.0 MiB']);
  assert.deepEqual([40, 2340, 250_000, 1_500_000].map(format.latency), ['0.04 ms', '2.3 ms', '250 ms', '1.5 s']);
  assert.deepEqual([0, 59_600, 200_000, 3_601_000, 187_200_000].map(format.duration), [
    '0s',
    '1m',
    '3m 20s',
    '1h',
    '2d 4h',
  ]);
});
