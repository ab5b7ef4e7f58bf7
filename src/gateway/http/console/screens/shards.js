// The list of shards, and the screen that shows what has happened to one shard.
import { html, useState } from '../vendor/preact.js';
import { get } from '../api.js';
import { LeadDialog, MergeDialog, MigrateDialog, SplitDialog } from '../actions.js';
import { severity } from '../cluster.js';
import { openDialog } from '../dialog.js';
import { eventTable, Timeline } from '../events.js';
import { capital, count, latency, NONE, plural, size } from '../format.js';
import { CHARTS, historyCharts, missingNodes, useEvents, useHistory } from '../history.js';
import { useResource } from '../resource.js';
import { link, replaceQuery, route } from '../route.js';
import { Guarded, Missing } from '../session.js';
import { activeTable, finishedTable, shardTable } from '../tables.js';
import { Choice, facts, Failure, Filter, Heading, loaded, matches, Panel, prose, status } from '../widgets.js';

/** @typedef {import('../cluster.js').Cluster} Cluster */
/** @typedef {import('../cluster.js').Shard} Shard */

/**
 * Shards arrive in key order, and sorting is stable.
 * @type {Record<string, (a: Shard, b: Shard) => number>}
 */
const ORDERS = {
  State: (a, b) => severity(b.level) - severity(a.level),
  Key: () => 0,
  Load: (a, b) => (b.operations ?? 0) - (a.operations ?? 0),
  Size: (a, b) => (b.bytes ?? 0) - (a.bytes ?? 0),
};
const EVENTS_MAX = 500;

/** @param {{ cluster: Cluster }} props */
function ShardList({ cluster: { shards } }) {
  const { query } = route.value;
  const filter = query.get('filter') ?? '';
  const order = Object.keys(ORDERS).find((name) => name === query.get('order')) ?? 'State';
  const found = shards.filter(({ id, status, range, replicas }) => matches(filter, [id, status, range, ...replicas]));
  const ailing = shards.filter(({ level }) => level === 'bad' || level === 'warn').length;
  const note = `${plural(shards.length, 'shard')}, ${ailing ? `${count(ailing)} with a problem` : 'all healthy'}.`;
  return html`<${Heading} title="Shards" note=${note}>
      <${Filter} label="Filter" value=${filter} set=${(/** @type {string} */ text) => replaceQuery({ filter: text })} />
      <span class="muted wide" aria-hidden="true">Sort by</span>
      <${Choice} label="Sort by" options=${Object.keys(ORDERS)} value=${order}
        choose=${(/** @type {string} */ name) => replaceQuery({ order: name })} />
    <//>
    <div class="panel">${shardTable(found.sort(ORDERS[order]))}</div>`;
}

/** @param {{ id: string }} props */
function Explanation({ id }) {
  const why = useResource((signal) => get('why', { shard: id }, signal), [id], 5000);
  return html`<${Panel} title="Placement">
    ${loaded(
      why,
      (answer) =>
        html`<ul class="padded">${answer.sentences.map((/** @type {string} */ line) => html`<li>${prose(line)}</li>`)}
        </ul>`,
    )}
  <//>`;
}

/** @param {{ cluster: Cluster, id: string }} props */
function ShardDetail({ cluster, id }) {
  const [span, setSpan] = useState('1d');
  const history = useHistory({ span, shard: id });
  const events = useEvents({ shard: id, limit: EVENTS_MAX });
  const shard = cluster.shards.find((one) => one.id === id);
  const own = cluster.migrations.filter((migration) => migration.shard === id);
  const [active, undoable] = [own.filter((one) => one.active), own.filter((one) => !one.active && one.undoLeftMs)];
  const title = html`<a href=${link('shards')}>Shards</a> <span class="muted">/</span> ${id}`;
  const heading = shard
    ? html`<${Heading} title=${title} note=${html`<span class="mono range">${prose(shard.range)}</span>`}>
          <${Guarded} needs="operate" run=${() => openDialog(LeadDialog, { shard })}>Transfer leadership<//>
          ${
            !shard.meta &&
            html`<${Guarded} needs="operate" run=${() => openDialog(SplitDialog, { shard })}>Split<//>
            <${Guarded} needs="operate" run=${() => openDialog(MergeDialog, { shard })}>Merge<//>`
          }
          <${Guarded} needs="operate" kind="primary" run=${() => openDialog(MigrateDialog, { cluster, shard })}>
            Move a replica<//>
        <//>
        <${Missing} permission="operate" consequence="The actions are disabled." />
        <div class="panel summary">
          ${facts([
            ['State', status(shard.level, capital(shard.status))],
            ['Leader', shard.leader ?? NONE],
            ['Replicas', shard.replicas.join(' ')],
            ['Size', size(shard.bytes)],
            ['Keys', count(shard.keys)],
            ['Operations', shard.operations === null ? NONE : `${count(shard.operations)}/s`],
            ['Latency, p99', latency(shard.p99Us)],
          ])}
        </div>`
    : html`<${Heading} title=${title}
      note="The cluster has no such shard now. It may have been merged into another one." />`;
  return html`${heading}
    ${active.length > 0 && html`<${Panel} title="Moving now">${activeTable(active)}<//>`}
    ${undoable.length > 0 && html`<${Panel} title="Just moved">${finishedTable(undoable)}<//>`}
    <${Panel} title="Timeline" note=${events.data?.next && `the latest ${EVENTS_MAX} events`}>
      ${loaded(events, (data) => [
        data.events.length > 0 && html`<${Timeline} events=${data.events} nowMs=${cluster.nowMs} />`,
        eventTable(data.events, { first: 10, detailed: true }),
      ])}
    <//>
    ${
      shard &&
      html`<div class="toolbar">
        <h2>History</h2>
        <div class="tools"><${Choice} label="Period" options=${['6h', '1d', '14d', '30d']}
          value=${span} choose=${setSpan} /></div>
      </div>
      ${history.error && html`<${Failure} error=${history.error} />`}
      ${missingNodes(history.data)}
      <div class="panel charts">${historyCharts(history, [CHARTS.operations, CHARTS.size], events.data?.events)}</div>
      ${!cluster.local && html`<${Explanation} id=${id} />`}`
    }`;
}

/** @param {{ cluster: Cluster }} props */
export function Shards({ cluster }) {
  const { id } = route.value;
  return id
    ? html`<${ShardDetail} key=${id} cluster=${cluster} id=${id} />`
    : html`<${ShardList} cluster=${cluster} />`;
}
