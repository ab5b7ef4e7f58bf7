// The Migrations screen: which replicas are moving, and the controls that pause, cancel and undo a move.
import { html } from '../vendor/preact.js';
import { LimitDialog, MigrateDialog, planTable, RebalanceDialog } from '../actions.js';
import { openDialog } from '../dialog.js';
import { plural, size } from '../format.js';
import { mapLegend, ReplicaMap } from '../replica-map.js';
import { Guarded, Missing } from '../session.js';
import { activeTable, finishedTable } from '../tables.js';
import { Heading, Panel } from '../widgets.js';

/** @param {{ cluster: import('../cluster.js').Cluster }} props */
export function Migrations({ cluster }) {
  const active = cluster.migrations.filter((migration) => migration.active);
  const finished = cluster.migrations
    .filter((migration) => !migration.active)
    .sort((a, b) => b.startedAtMs - a.startedAtMs);
  const rate = active.reduce((sum, { bytesPerS }) => sum + bytesPerS, 0);
  const note = active.length
    ? `${plural(active.length, 'migration')} in progress${rate ? `, copying ${size(rate)}/s` : ''}.`
    : 'A replica can move to any node while its shard serves requests.';
  const lists = html`<${Panel} title="In progress">${activeTable(active)}<//>
    ${cluster.plans.length > 0 && html`<${Panel} title="Plans">${planTable(cluster.plans)}<//>`}
    <${Panel} title="Finished">${finishedTable(finished)}<//>`;
  return html`<${Heading} title="Migrations" note=${note}>
      <${Guarded} needs="config" run=${() => openDialog(LimitDialog, {})}>Limit rate<//>
      <${Guarded} needs="operate" run=${() => openDialog(RebalanceDialog, {})}>Rebalance<//>
      <${Guarded} needs="operate" kind="primary" run=${() => openDialog(MigrateDialog, { cluster })}>Move a replica<//>
    <//>
    <${Missing} permission="operate" consequence="The actions are disabled." />
    <${Panel} title="Replicas" tools=${mapLegend()}><${ReplicaMap} cluster=${cluster} /><//>
    ${
      cluster.local ? html`<p class="panel empty">Migrations are unknown while the cluster has no quorum.</p>` : lists
    }`;
}
