// A server that serves the console's files as a node does, and answers the API from a scenario.
import { once } from 'node:events';
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { extname, join } from 'node:path';

export const SOURCE = join(import.meta.dirname, '../../src/gateway/http/console');

/** The tests against a real cluster check that a node sends the same policy. */
export const CSP =
  "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; " +
  "base-uri 'none'; frame-ancestors 'none'";

/** The clock of the key browser's responses. */
export const NOW_MS = 1_798_290_000_000;
const PERSISTENT = { class: 'persistent', storage: 'disk' };

/** Every URL has this prefix, as behind a proxy, so an absolute URL in the console fails the tests. */
const PREFIX = '/db/';
const ASSETS = 'assets/0123abcd';
/** @type {Record<string, string>} */
const TYPES = { '.html': 'text/html', '.js': 'text/javascript', '.css': 'text/css', '.svg': 'image/svg+xml' };

/** @typedef {{ status: number, body: any, headers?: Record<string, string> }} Reply */
/**
 * A key with a value, or with the `elements` of a collection. `traits` override the fields of a plain persistent value.
 * @typedef {{ key: Buffer, value: Buffer, db?: number, elements?: object[], traits?: object }} Row
 */
/**
 * @typedef {object} Scenario
 * @property {Record<string, Reply>} replies By path, without the query.
 * @property {Row[]} rows In key order.
 */

/**
 * @param {string} name
 * @param {Buffer} bytes
 */
const encoded = (name, bytes) =>
  Buffer.from(bytes.toString()).equals(bytes)
    ? { [name]: bytes.toString() }
    : { [`${name}_b64`]: bytes.toString('base64') };

/**
 * @param {object[]} all
 * @param {URLSearchParams} query
 */
function paged(all, query) {
  const start = Number(query.get('page'));
  const end = start + Number(query.get('limit') ?? 100);
  return { page: all.slice(start, end), next: end < all.length ? String(end) : undefined };
}

export class Mock {
  /** While this returns true for a path, the server drops the connection. */
  drops = /** @type {(path: string) => boolean} */ (() => false);
  /** @type {string[]} */
  requests = [];
  url = '';

  /** @param {Scenario} scenario */
  constructor(scenario) {
    this.scenario = scenario;
    this.server = createServer(async (request, response) => {
      const { pathname, search, searchParams } = new URL(request.url ?? '', 'http://localhost');
      const path = pathname.slice(PREFIX.length);
      this.requests.push(`${request.method} ${path}${search}`);
      if (this.drops(path)) return void request.socket.destroy();
      const reply = pathname.startsWith(PREFIX) ? await this.#reply(path, searchParams) : undefined;
      const { status, body, headers } = reply ?? {
        status: 404,
        body: { error: `no response is recorded for ${path}` },
      };
      response.writeHead(status, { 'Content-Security-Policy': CSP, 'X-Content-Type-Options': 'nosniff', ...headers });
      response.end(Buffer.isBuffer(body) || typeof body === 'string' ? body : JSON.stringify(body));
    });
  }

  async start() {
    await once(this.server.listen(0, '127.0.0.1'), 'listening');
    const { port } = /** @type {import('node:net').AddressInfo} */ (this.server.address());
    this.url = `http://127.0.0.1:${port}${PREFIX}`;
    return this;
  }

  stop() {
    this.server.close();
    this.server.closeAllConnections();
  }

  /**
   * @param {string} path
   * @param {URLSearchParams} query
   * @returns {Promise<Reply | undefined>}
   */
  async #reply(path, query) {
    const { replies } = this.scenario;
    if (path === '' || path === 'docs') return this.#page(path ? 'docs.html' : 'index.html');
    if (path.startsWith(`${ASSETS}/`)) {
      const body = await readFile(join(SOURCE, path.slice(ASSETS.length))).catch(() => undefined);
      return body && { status: 200, body, headers: { 'Content-Type': TYPES[extname(path)] } };
    }
    const variant = ['shard', 'dry_run'].find((name) => query.has(name));
    const recorded = replies[`${path}?${variant}`] ?? replies[path];
    if (recorded) return recorded;
    if (path === 'v1/browse/keys') return this.#keys(query);
    return path === 'v1/browse/key' ? this.#key(query) : undefined;
  }

  /** @param {string} name */
  async #page(name) {
    const allowed = (/** @type {string} */ path) => {
      const { status, body } = this.scenario.replies[path];
      return status === 200 ? body : null;
    };
    const data = JSON.stringify({ node: 'n1', whoami: allowed('v1/whoami'), monitor: allowed('v1/monitor') });
    const template = await readFile(join(SOURCE, name), 'utf8');
    const body = template.replaceAll('{{assets}}', ASSETS).replace('{{data}}', () => data.replaceAll('<', '\\u003c'));
    return { status: 200, body, headers: { 'Content-Type': 'text/html; charset=utf-8' } };
  }

  /** @param {URLSearchParams} query */
  #database(query) {
    return this.scenario.rows.filter(({ db = 0 }) => db === Number(query.get('db')));
  }

  /** @param {Row} row */
  #describe({ key, traits }) {
    const ts = this.scenario.replies['v1/snapshot'].body.at;
    return { ...encoded('key', key), type: 'value', ts, ...PERSISTENT, ...traits };
  }

  /** @param {URLSearchParams} query */
  #keys(query) {
    const prefix = Buffer.from(query.get('prefix_b64') ?? '', 'base64');
    /** @type {Map<string, object>} */
    const entries = new Map();
    for (const row of this.#database(query).filter(({ key }) => key.subarray(0, prefix.length).equals(prefix))) {
      const end = row.key.indexOf(query.get('delimiter') ?? '/', prefix.length) + 1;
      const name = end ? row.key.subarray(0, end) : row.key;
      entries.set(name.toString('hex'), end ? { ...encoded('prefix', name), ...PERSISTENT } : this.#describe(row));
    }
    const { page, next } = paged([...entries.values()], query);
    const [rows, folders] = [page.filter((entry) => 'ts' in entry), page.filter((entry) => !('ts' in entry))];
    return { status: 200, body: { rows, folders, now_ms: NOW_MS, next: next ?? null } };
  }

  /** @param {URLSearchParams} query */
  #key(query) {
    const row = this.#database(query).find(({ key }) => key.equals(Buffer.from(query.get('key_b64') ?? '', 'base64')));
    if (!row) return undefined;
    const { page, next } = paged(row.elements ?? [], query);
    const content = row.elements
      ? { length: row.elements.length, elements: page, next }
      : { ...encoded('value', row.value.subarray(0, 65_536)), value_bytes: row.value.length };
    return { status: 200, body: { ...this.#describe(row), now_ms: NOW_MS, ...content } };
  }
}
