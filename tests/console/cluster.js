// A real cluster in a temporary directory, on ports that the system assigns.
import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout } from 'node:timers/promises';
import { promisify } from 'node:util';

export const NOMAD = process.env.NOMAD ?? join(import.meta.dirname, '../../target/debug/nomad');
const WAIT_MS = 90_000;

/**
 * Repeats a check until it returns a true value.
 * @template T
 * @param {string} what
 * @param {() => Promise<T> | T} check
 */
export async function until(what, check) {
  for (const deadline = Date.now() + WAIT_MS; Date.now() < deadline; await setTimeout(100)) {
    const result = await check();
    if (result) return result;
  }
  assert.fail(`timed out waiting until ${what}`);
}

export class Cluster {
  directory = mkdtempSync(join(tmpdir(), 'nomad-console-'));
  /** @type {Map<string, { process: import('node:child_process').ChildProcess, url: string, address: string,
   *   output: string }>} */
  nodes = new Map();
  /** A token of the user `admin`. */
  token = '';
  /** The executable with which the next node starts. */
  executable = NOMAD;

  /**
   * Starts the first node, and issues the administrator's token.
   * @param {string[]} splitAt
   * @param {string[]} [options]
   */
  async bootstrap(splitAt, options = []) {
    await this.#serve(['--bootstrap', ...splitAt.flatMap((key) => ['--split-at', key]), ...options]);
    this.token = (await this.nomad(['user', 'token', 'admin', '-o', 'raw'])).trim();
  }

  /** @param {string[]} [options] */
  async join(options = []) {
    const token = (await this.nomad(['token', 'new', '-o', 'raw'])).trim();
    await this.#serve(['--join', this.node('n1').address, '--token', token, ...options]);
  }

  /** Waits until every shard is replicated, and no job is left. Until then, a healthy shard cannot be moved. */
  idle() {
    return until('the cluster is healthy and idle', async () => {
      const { cluster: health, migrations } = await this.json('v1/monitor');
      const { replicas: metaReplicas } = await this.json('v1/shards/s0');
      const { records: jobs } = await this.json('v1/meta?prefix=_/jobs/');
      return (
        metaReplicas?.length === this.nodes.size &&
        jobs?.length === 0 &&
        health.nodes_up === this.nodes.size &&
        !health.under_replicated &&
        !health.leaderless &&
        migrations.every((/** @type {any} */ one) => one.settled)
      );
    });
  }

  /** @param {string[]} options */
  async #serve(options) {
    const name = `n${this.nodes.size + 1}`;
    const data = join(this.directory, name);
    const fixed = ['--data', data, '--listen', '127.0.0.1:0', '--no-context'];
    const child = spawn(this.executable, ['serve', ...fixed, ...options], {
      env: { ...process.env, NODENOMAD_MEMORY: '1GiB' },
      stdio: ['ignore', 'pipe', 'pipe'],
    });
    const node = { process: child, url: '', address: '', output: '' };
    child.stdout.on('data', (chunk) => (node.output += chunk));
    this.nodes.set(name, node);
    let log = '';
    child.stderr.on('data', (chunk) => (log = (log + chunk).slice(-4000)));
    await until(`${name} is ready`, () => {
      assert.equal(child.exitCode, null, `${name} has exited: ${log}`);
      return existsSync(join(data, 'node.json'));
    });
    const { http, quic } = JSON.parse(readFileSync(join(data, 'node.json'), 'utf8'));
    Object.assign(node, { url: `http://${http}/`, address: quic });
  }

  /** @param {string} name */
  node(name) {
    return this.nodes.get(name) ?? assert.fail(`there is no node ${name}`);
  }

  /** The environment in which commands reach this cluster as its administrator. */
  get environment() {
    return { ...process.env, NODENOMAD_CONTEXT: join(this.directory, 'n1/admin.toml') };
  }

  /**
   * Runs a command, and returns its output.
   * @param {string[]} args
   * @param {string | Buffer} [input]
   * @param {BufferEncoding} [encoding]
   */
  async nomad(args, input, encoding = 'utf8') {
    const running = promisify(execFile)(NOMAD, ['--timeout', '60s', ...args], { env: this.environment, encoding });
    running.child.stdin?.end(input);
    return (await running).stdout;
  }

  /**
   * Runs a line that the page offers for copying, in the directory of the cluster, and confirms its questions.
   * @param {string} line
   */
  async shell(line) {
    const env = { ...this.environment, NOMAD, NOMAD_TOKEN: this.token };
    const script = `nomad() { "$NOMAD" --yes "$@"; }; ${line}`;
    return (await promisify(execFile)('bash', ['-c', script], { env, cwd: this.directory })).stdout;
  }

  /**
   * Sends a request to n1 as the administrator.
   * @param {string} path
   * @param {RequestInit} [init]
   */
  fetch(path, init = {}) {
    return fetch(this.node('n1').url + path, {
      ...init,
      headers: { Authorization: `Bearer ${this.token}`, ...init.headers },
    });
  }

  /**
   * @param {string} path
   * @returns {Promise<any>}
   */
  async json(path) {
    return (await this.fetch(path)).json();
  }

  /**
   * @param {string} path
   * @param {object} body
   * @returns {Promise<any>}
   */
  async post(path, body = {}) {
    const response = await this.fetch(path, { method: 'POST', body: JSON.stringify(body) });
    return response.ok ? response.json() : assert.fail(`${path}: ${await response.text()}`);
  }

  /** @param {string} name */
  async kill(name) {
    const child = this.node(name).process;
    if (child.exitCode === null && child.signalCode === null && child.kill('SIGKILL')) await once(child, 'exit');
  }

  async stop() {
    await Promise.all([...this.nodes.keys()].map((name) => this.kill(name)));
    rmSync(this.directory, { recursive: true, force: true });
  }
}
