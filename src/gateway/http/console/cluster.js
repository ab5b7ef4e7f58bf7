// The cluster's state. It is polled from `/v1/monitor` once per second while the tab is visible.
//
// The page polls instead of streaming, because a browser allows only six HTTP/1 connections to one host.
import { signal } from './vendor/preact.js';
import { announce } from './announce.js';
import { ApiError, get, loginExpired } from './api.js';
import { frozen, revision } from './resource.js';
import { firstData } from './session.js';

/** @typedef {import('./widgets.js').Level} Level */
/** @typedef {Record<string, any>} Json An object of the response, as `/docs` describes it. */
/** @typedef {ReturnType<typeof toNode>} Node */
/** @typedef {ReturnType<typeof toShard>} Shard */
/** @typedef {ReturnType<typeof toMigration>} Migration */
/** @typedef {ReturnType<typeof toProblem>} Problem */
/**
 * @typedef {object} Sample
 * @property {number} atMs
 * @property {number} reads
 * @property {number} writes
 * @property {number | null} readP99Us
 * @property {number | null} writeP99Us
 */
/**
 * @typedef {object} Plan
 * @property {string} id
 * @property {number} moves
 * @property {number} moved
 * @property {string} state
 * @property {string | null} reason
 * @property {number} started_at_ms
 */
/**
 * @typedef {object} DataClass
 * @property {string | null} prefix
 * @property {string | null} prefix_b64
 * @property {string} class
 * @property {string[]} overrides
 * @property {{ keys: number | null, bytes: number | null, max_bytes: number | null, evicted: number }} usage
 */
/**
 * @typedef {object} Cluster
 * @property {string} cursor
 * @property {number} nowMs The clock of the node that responded.
 * @property {boolean} local Whether the meta shard had no leader, so that the node reported its own view.
 * @property {boolean} empty
 * @property {number} replicas The replication factor.
 * @property {number} bytes
 * @property {{ reads_per_s: number, writes_per_s: number, read_p99_us: number, write_p99_us: number } | null} load
 * @property {Problem[]} problems The worst first.
 * @property {DataClass[]} classes In the order of their prefixes.
 * @property {Node[]} nodes
 * @property {Shard[]} shards In key order.
 * @property {Migration[]} migrations
 * @property {Plan[]} plans
 * @property {Sample[]} samples The oldest first.
 */

const POLL_MS = 1000;
/** Without a quorum, the node first waits for the meta shard, and then asks the other nodes. */
const POLL_TIMEOUT_MS = 5000;
const MISSES_MAX = 3;
export const SAMPLES_KEPT_MS = 300_000;

/** @type {Record<string, Level>} */
const LEVELS = { good: 'good', busy: 'busy', warning: 'warn', failure: 'bad' };
/** @type {Record<string, Level>} */
const MIGRATION_LEVELS = { running: 'busy', paused: 'warn', waiting: 'warn', done: 'good', failed: 'bad' };

/** @param {Level} level */
export const severity = (level) => ['good', 'idle', 'busy', 'warn', 'bad'].indexOf(level);

/**
 * Capacity advice that is not urgent is a note, not an operation in progress.
 * @param {Json} problem
 * @returns {Level}
 */
const problemLevel = ({ id, severity }) =>
  severity === 'busy' && id.startsWith('capacity/') ? 'idle' : (LEVELS[severity] ?? 'warn');

/** @param {Json} node */
function toNode(node) {
  const up = node.state !== 'silent' && node.state !== 'unknown';
  // The numbers of a silent node are its last report, which may be hours old.
  const current = (/** @type {number} */ value) => (up ? value : null);
  return {
    id: String(node.id),
    up,
    level: LEVELS[node.severity] ?? 'idle',
    state: String(node.state),
    zone: [node.region, node.zone].filter(Boolean).join('/'),
    http: String(node.http ?? ''),
    disk: node.disk_used_percent === null ? null : node.disk_used_percent / 100,
    cpu: current(node.cpu_permille / 1000),
    memoryBytes: current(node.memory_bytes),
    uptimeMs: current(node.uptime_ms),
    replicas: Number(node.replicas_to_drain ?? node.replicas),
    leaders: Number(node.leaders),
  };
}

/**
 * @param {Json} columns
 * @param {number} at
 * @param {boolean} measured Whether the load is known.
 */
const toShard = (columns, at, measured) => ({
  id: String(columns.id[at]),
  meta: columns.id[at] === 's0',
  range: '',
  level: LEVELS[columns.severity[at]] ?? 'idle',
  status: String(columns.status[at] === 'ok' ? 'healthy' : columns.status[at]),
  leader: /** @type {string | null} */ (columns.leader[at]),
  replicas: /** @type {string[]} */ (columns.voters[at]),
  learners: /** @type {string[]} */ (columns.learners[at]),
  unhealthy: /** @type {string[]} */ (columns.unhealthy[at]),
  bytes: Number(columns.bytes[at]),
  keys: Number(columns.keys[at]),
  operations: measured ? Number(columns.operations_per_s[at]) : null,
  p99Us: Number(columns.p99_us[at]) || null,
});

/** @param {Json} migration */
function toMigration(migration) {
  const { stage, state, bytes_done, bytes_total, seconds_left } = migration;
  return {
    id: String(migration.id),
    shard: String(migration.shard),
    from: String(migration.source),
    to: String(migration.target),
    stage: String(stage),
    state: String(state),
    level: MIGRATION_LEVELS[state] ?? 'idle',
    active: !migration.settled,
    progress: stage === 'prepare' ? 0 : stage === 'transfer' ? Math.min(1, bytes_done / (bytes_total || 1)) : 1,
    bytes: Number(bytes_total),
    bytesPerS: state === 'running' && stage === 'transfer' ? Number(migration.bytes_per_s) : 0,
    leftMs: seconds_left === null ? null : seconds_left * 1000,
    writePauseUs: /** @type {number | null} */ (migration.write_pause_us),
    reason: /** @type {string | null} */ (migration.reason),
    startedAtMs: Number(migration.started_at_ms),
    undoLeftMs: Number(migration.undo_left_ms),
    actions: /** @type {string[]} */ (migration.actions),
  };
}

/** @param {Json} problem */
const toProblem = (problem) => ({
  id: String(problem.id),
  level: problemLevel(problem),
  text: String(problem.text),
  sinceMs: /** @type {number | null} */ (problem.since_ms),
  forecast: /** @type {string | null} */ (problem.forecast),
  hint: /** @type {string | null} */ (problem.command),
});

/**
 * Applies a response, which holds only the shards and samples that changed since the cursor.
 * @param {Cluster | null} before
 * @param {Json} response
 * @returns {Cluster}
 */
function merge(before, { cursor, cluster, nodes, migrations, plans, ranges, shards, samples }) {
  const known = new Map(before?.shards.map((shard) => [shard.id, shard]));
  for (let at = 0; at < shards.id.length; at++) {
    known.set(shards.id[at], { ...toShard(shards, at, cluster.quorum), range: known.get(shards.id[at])?.range ?? '' });
  }
  /** @type {string[]} */
  const order = ranges?.id ?? before?.shards.map(({ id }) => id) ?? [];
  /** @type {Sample[]} */
  const fresh = samples.at_ms.map((/** @type {number} */ atMs, /** @type {number} */ at) => ({
    atMs,
    reads: samples.reads_per_s[at],
    writes: samples.writes_per_s[at],
    readP99Us: samples.read_p99_us[at] || null,
    writeP99Us: samples.write_p99_us[at] || null,
  }));
  const kept = before?.samples.filter(
    ({ atMs }) => atMs > cluster.now_ms - SAMPLES_KEPT_MS && !(atMs >= fresh[0]?.atMs),
  );
  return {
    cursor,
    nowMs: cluster.now_ms,
    local: !cluster.quorum,
    empty: cluster.quorum && cluster.keys === 0 && cluster.leaderless === 0,
    replicas: cluster.replicas,
    bytes: cluster.bytes,
    load: cluster.load,
    problems: cluster.problems.map(toProblem),
    classes: cluster.classes ?? [],
    nodes: nodes.map(toNode),
    shards: order.flatMap((id, at) => {
      const shard = known.get(id);
      return shard ? [ranges ? { ...shard, range: ranges.label[at] } : shard] : [];
    }),
    migrations: /** @type {Json[]} */ (migrations).map(toMigration),
    plans,
    samples: [...(kept ?? []), ...fresh],
  };
}

/** Null until the first response. */
export const cluster = signal(firstData.monitor ? merge(null, firstData.monitor) : null);
/** Whether the last three polls have failed. */
export const stale = signal(false);
export const pollError = signal(/** @type {Error | undefined} */ (undefined));

/**
 * Announces each problem once, when it appears.
 * @param {Cluster | null} before
 * @param {Cluster} after
 */
function announceChanges(before, { problems }) {
  if (!before) return;
  const appeared = problems.filter(({ id }) => !before.problems.some((old) => old.id === id));
  for (const { text } of appeared.slice(0, 3)) announce(text);
  if (before.problems.length && !problems.length) announce('The cluster is healthy.');
}

/** Polls until the returned function is called, which also discards the state. */
export function startPolling() {
  const controller = new AbortController();
  let misses = 0;
  let busy = false;
  async function poll() {
    if (busy || document.hidden || frozen.peek() || loginExpired.peek()) return;
    busy = true;
    const before = cluster.peek();
    try {
      const cancelled = AbortSignal.any([controller.signal, AbortSignal.timeout(POLL_TIMEOUT_MS)]);
      const after = merge(before, await get('monitor', { cursor: before?.cursor }, cancelled));
      if (!frozen.peek()) {
        announceChanges(before, after);
        cluster.value = after;
      }
      misses = 0;
    } catch (error) {
      if (controller.signal.aborted) return;
      pollError.value = /** @type {Error} */ (error);
      if (error instanceof ApiError && [401, 403].includes(error.status)) misses = 0;
      else if (++misses === MISSES_MAX) announce('The node is not responding.');
    }
    stale.value = misses >= MISSES_MAX;
    busy = false;
  }
  const timer = setInterval(poll, POLL_MS);
  // An action shows its effect without waiting for the next second. This also sends the first request.
  const unsubscribe = revision.subscribe(() => queueMicrotask(poll));
  document.addEventListener('visibilitychange', poll, { signal: controller.signal });
  return () => {
    controller.abort();
    clearInterval(timer);
    unsubscribe();
    [cluster.value, stale.value, pollError.value] = [null, false, undefined];
  };
}
