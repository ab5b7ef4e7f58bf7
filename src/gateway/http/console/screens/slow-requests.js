// The Slow requests screen: the latest slow and traced requests of all nodes, and where each spent its time.
import { html, useState } from '../vendor/preact.js';
import { get } from '../api.js';
import { escape, field } from '../bytes.js';
import { closeDialog, Dialog, openDialog } from '../dialog.js';
import { capital, latency, NONE, plural, size } from '../format.js';
import { useResource } from '../resource.js';
import { link } from '../route.js';
import {
  Choice,
  facts,
  Filter,
  Heading,
  loaded,
  matches,
  meter,
  name,
  Panel,
  prose,
  symbol,
  table,
  time,
} from '../widgets.js';

/**
 * @typedef {{ name: string, duration_us: number }} Stage
 * @typedef {{ id: string, at_ms: number, node: string, operation: string, shard: string | null, caller: string,
 *   from: string, result: string, bytes: number, database: number | null, total_us: number, stages: Stage[],
 *   follower_fsync_us: number | null, trace_id: string | null }} Request
 * @typedef {{ requests: Request[], warnings: string[] }} Log
 */

const REQUESTS_MAX = 500;
/** Each refresh reaches every member. */
const REFRESH_MS = 5000;

/** @type {Record<string, string>} */
const WAITS = {
  admission: 'Its turn, or a shard that a split is creating',
  prepare: "Write backpressure, a transaction's lock, or earlier steps of its commit",
  queue: "The shard's previous log entry, or memory for unflushed writes",
  fsync: "The leader's disk",
  replicate: "A quorum: the network and the followers' disks",
  apply: 'The leader to apply the entry',
  respond: 'A processor, or later steps of a commit on other nodes',
  confirm: 'A quorum to confirm the leader, or a follower to catch up',
  read: "The shard's files, or a transaction's lock",
  execute: 'Work without further stages',
};

/** @param {Request} request */
const slowestStage = ({ stages }) => stages.toSorted((a, b) => b.duration_us - a.duration_us)[0]?.name ?? NONE;

/** @param {Request} request */
const key = (request) => (request.database === null ? null : name(field(request, 'key'), 120));

/** @param {{ request: Request }} props */
function Stages({ request }) {
  const { operation, total_us, follower_fsync_us, trace_id } = request;
  return html`<${Dialog} title=${html`${prose(capital(operation))} of ${latency(total_us)}`}>
    <div class="stack">
      ${facts([
        ['Received', time(request.at_ms)],
        ['Node', request.node],
        ['Shard', request.shard],
        ['Result', prose(request.result)],
        ['Size', size(request.bytes)],
        ['Caller', prose(request.caller)],
        ['From', prose(request.from)],
        ['Database', request.database || null],
        ['Key', key(request)],
        ["Follower's fsync", follower_fsync_us ? latency(follower_fsync_us) : null],
        ['Request ID', request.id],
        ['Trace', trace_id],
      ])}
      <div>${table({
        label: 'Stages',
        rows: request.stages,
        empty: 'The node has recorded no stages.',
        columns: [
          ['Stage', (stage) => prose(stage.name), 'clip'],
          ['Waited for', (stage) => WAITS[stage.name] ?? NONE, 'wrap muted'],
          ['Time', ({ duration_us: us }) => html`${latency(us)} ${meter(us / (total_us || 1))}`, 'number'],
        ],
      })}</div>
      <footer><button type="button" onClick=${closeDialog}>Close</button></footer>
    </div>
  <//>`;
}

/** @param {Request} request */
const subject = (request) =>
  html`${prose(request.operation)} ${key(request)}
    ${request.result !== 'ok' && html`<p class="muted">${symbol('warn')}${prose(request.result)}</p>`}`;

/** @param {Request} request */
const details = (request) =>
  html`<button type="button" class="quiet" data-open onClick=${() => openDialog(Stages, { request })}>
    Stages<span class="unseen"> of request ${request.id}</span></button>`;

/** @param {{ log: Log }} props */
function Requests({ log: { requests, warnings } }) {
  const [filter, setFilter] = useState('');
  const [order, setOrder] = useState('Newest');
  const rows = requests.filter((one) => {
    const { operation, node, shard, caller, result, trace_id } = one;
    const texts = [operation, node, shard, caller, result, trace_id, slowestStage(one), escape(field(one, 'key'))];
    return matches(filter, texts);
  });
  const tools = html`<${Choice} label="Order" options=${['Newest', 'Slowest']} value=${order} choose=${setOrder} />
    <${Filter} label="Filter" value=${filter} set=${setFilter} />`;
  return html`<${Panel} title="Latest requests" note=${plural(requests.length, 'request')} tools=${tools}>
    ${warnings.map((warning) => html`<p class="padded">${symbol('warn')}${prose(warning)}</p>`)}
    ${table({
      label: 'Slow requests',
      rows: order === 'Slowest' ? rows.sort((a, b) => b.total_us - a.total_us) : rows,
      id: ({ node, id, at_ms, total_us }) => `${node} ${id} ${at_ms} ${total_us}`,
      first: 50,
      empty: requests.length ? 'No request matches.' : 'No node has recorded a slow or traced request.',
      columns: [
        ['Received', ({ at_ms }) => time(at_ms), 'wide muted narrowest'],
        ['Request', subject, 'wrap'],
        ['Time', ({ total_us }) => latency(total_us), 'number'],
        ['Slowest stage', (request) => prose(slowestStage(request)), 'wide clip'],
        ['Node', ({ node }) => node, 'wide'],
        ['Shard', ({ shard }) => (shard ? html`<a href=${link(`shards/${shard}`)}>${shard}</a>` : NONE), 'wider'],
        ['Caller', ({ caller }) => prose(caller), 'wider clip muted'],
        ['', details, 'actions'],
      ],
    })}
  <//>`;
}

export function SlowRequests() {
  /** @type {import('../resource.js').Resource<Log>} */
  const log = useResource((signal) => get('slow-requests', { limit: REQUESTS_MAX }, signal), [], REFRESH_MS);
  const threshold = html`<a href=${link('settings', { filter: 'slow_ms' })}>slow_ms</a>`;
  const note = html`Requests that were traced or took longer than ${threshold}. Keys appear only if you can read them.`;
  return html`<${Heading} title="Slow requests" note=${note} />
    ${loaded(log, (data) => html`<${Requests} log=${data} />`)}`;
}
