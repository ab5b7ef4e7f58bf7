// The Load screen: why the cluster is slow, and since when.
import { html } from '../vendor/preact.js';
import { eventTable } from '../events.js';
import { CHARTS, coverage, historyCharts, missingNodes, useEvents, useHistory } from '../history.js';
import { replaceQuery, route } from '../route.js';
import { busiestTable } from '../tables.js';
import { Choice, Failure, Heading, loaded, Panel, typed } from '../widgets.js';

const HOUR = 3_600_000;
/** @type {Record<string, number>} */
const SPANS = { '1h': HOUR, '6h': 6 * HOUR, '1d': 24 * HOUR, '14d': 14 * 24 * HOUR, '1y': 365 * 24 * HOUR };
const { operations, errors, readLatency, writeLatency, cpu, memory, disk, replicas } = CHARTS;
const REQUESTS = [operations, errors, readLatency, writeLatency];
const RESOURCES = [cpu, memory, disk, replicas];
const EVENTS_MAX = 300;

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export function Load({ cluster }) {
  const { query } = route.value;
  const span = Object.keys(SPANS).find((name) => name === query.get('span')) ?? '1h';
  const node = query.get('node');
  const history = useHistory({ span, node });
  const events = useEvents({ node, limit: EVENTS_MAX }, SPANS[span], cluster.nowMs);
  // Leadership changes are frequent, and rarely explain a change of load.
  const markers = events.data?.events.filter(({ kind }) => kind !== 'shard.leader');
  const busiest = cluster.shards
    .filter((shard) => shard.operations && (!node || shard.leader === node))
    .sort((a, b) => (b.operations ?? 0) - (a.operations ?? 0));
  const step = history.data && `${coverage(history.data)} Vertical lines mark events.`;
  return html`<${Heading} title=${node ? `Load of ${node}` : 'Load'} note=${step ?? '\u00a0'}>
      <select aria-label="Scope" value=${node ?? ''} onChange=${typed((id) => replaceQuery({ node: id }))}>
        <option value="">Whole cluster</option>
        ${cluster.nodes.map(({ id }) => html`<option value=${id}>Node ${id}</option>`)}
      </select>
      <${Choice} label="Period" options=${Object.keys(SPANS)} value=${span}
        choose=${(/** @type {string} */ name) => replaceQuery({ span: name })} />
    <//>
    ${history.error && html`<${Failure} error=${history.error} />`}
    ${missingNodes(history.data)}
    <div class="panel charts" aria-busy=${history.loading}>${historyCharts(history, REQUESTS, markers)}</div>
    <div class="columns">
      <${Panel} title="Busiest shards" note=${node ? `led by ${node}, now` : 'now'}>${busiestTable(busiest)}<//>
      <${Panel} title="Events" note=${events.data?.next && `the latest ${EVENTS_MAX}`}>
        ${loaded(events, () => eventTable(markers ?? [], { first: 8 }))}
      <//>
    </div>
    <div class="panel charts" aria-busy=${history.loading}>${historyCharts(history, RESOURCES, markers)}</div>`;
}
