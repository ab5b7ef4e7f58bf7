// The actions on nodes, shards and migrations. The server computes each dry run, and words each outcome.
import { html, useState } from './vendor/preact.js';
import { call, get, post, send, warningsOf } from './api.js';
import { nomad, quote } from './bytes.js';
import { actionDialog, openDialog, report } from './dialog.js';
import { capital, count, duration, NONE, size } from './format.js';
import { countdown, perform, undoBy } from './notices.js';
import { Guarded } from './session.js';
import { facts, meter, prose, status, table, time, typed } from './widgets.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {import('./cluster.js').Shard} Shard */
/** @typedef {import('./notices.js').Outcome} Outcome */
/** @typedef {{ shard: string, source: string | null, target: string | null, bytes: number }} Change */
/**
 * @typedef {object} Plan
 * @property {string} made_for
 * @property {Change[]} changes
 * @property {number} bytes
 * @property {number} seconds
 * @property {string} summary
 * @property {string[]} warnings
 */
/** @typedef {{ summary: string, command?: string, warnings: string[], plan: Plan | null }} Report */

/** @param {Report} report */
function effects({ summary, warnings, plan }) {
  const changes = plan?.changes ?? [];
  return html`${report({ summary, warnings: [...new Set([...warnings, ...(plan?.warnings ?? [])])] })}
    ${
      plan &&
      changes.length > 0 &&
      facts([
        ['Replicas', count(changes.length)],
        ['To copy', size(plan.bytes)],
        ['Estimated time', duration(Math.max(1, plan.seconds) * 1000)],
      ])
    }
    ${
      changes.length > 1 &&
      table({
        label: 'Changes',
        rows: changes,
        first: 5,
        empty: '',
        columns: [
          ['Shard', ({ shard }) => shard],
          ['Move', ({ source, target }) => `${source ?? 'new'} → ${target ?? 'removed'}`],
          ['Size', ({ bytes }) => size(bytes), 'number'],
        ],
      })
    }`;
}

/**
 * Runs an action, and returns the server's summary of it.
 * @param {string} path
 * @param {object} [body]
 * @param {Outcome['undo']} [undo]
 * @returns {Promise<Outcome>}
 */
async function act(path, body, undo) {
  const { summary, warnings } = await post(path, body);
  return { text: summary, warnings: warnings?.join('; '), undo };
}

/**
 * The dialog for an endpoint that accepts `dry_run`.
 * @param {string} path
 * @param {object} body
 * @param {Omit<import('./dialog.js').Action<Report>, 'dryRun' | 'effects' | 'run'> & { undo?: Outcome['undo'] }} action
 */
const endpointDialog = (path, body, { undo, ...action }) =>
  actionDialog({
    ...action,
    inputs: [path, body],
    dryRun: (signal) => call('POST', path, { json: { ...body, dry_run: true }, signal }),
    effects,
    run: () => act(path, body, undo),
  });

/**
 * @param {string} label
 * @param {string[]} options
 * @param {string | undefined} value
 * @param {(value: string) => void} set
 */
export const select = (label, options, value, set) =>
  html`<label>${label}<select value=${value} onChange=${typed(set)}>
    ${options.map((one) => html`<option key=${one}>${one}</option>`)}</select></label>`;

/** @param {string} label */
export function useForce(label) {
  const [force, setForce] = useState(false);
  const field = html`<label class="inline"><input type="checkbox" checked=${force} onChange=${() => setForce(!force)} />
    ${label}</label>`;
  return /** @type {const} */ ([force, field, force ? ' --force' : '']);
}

/** @param {{ id: string }} props */
function DrainDialog({ id }) {
  const [force, fields, flag] = useForce('Drain even if too few nodes remain for the replication factor');
  const undo = () => act(`nodes/${id}/undrain`);
  return endpointDialog(
    `nodes/${id}/drain`,
    { force },
    { title: `Drain ${id}`, fields, command: `nomad node drain ${id}${flag}`, verb: 'Drain', undo },
  );
}

/** @param {{ id: string }} props */
function RemoveDialog({ id }) {
  const [force, fields, flag] = useForce('Remove the node even if it still holds replicas');
  return actionDialog({
    title: `Remove ${id} permanently`,
    fields,
    inputs: [force],
    dryRun: (signal) => call('DELETE', `nodes/${id}`, { query: { force, dry_run: true }, signal }),
    effects,
    command: `nomad node remove ${id}${flag}`,
    verb: 'Remove',
    danger: true,
    typedName: id,
    run: async () => ({ text: (await call('DELETE', `nodes/${id}`, { query: { force } })).summary }),
  });
}

/**
 * @param {string} label
 * @param {string} subject
 * @param {() => unknown} run
 */
const rowButton = (label, subject, run) =>
  html`<${Guarded} needs="operate" kind="quiet" subject=${subject} run=${run}>${label}<//>`;

/** @param {import('./cluster.js').Node} node */
export function nodeActions({ id, state }) {
  const drain =
    state === 'draining'
      ? rowButton('Undrain', id, () => perform(() => act(`nodes/${id}/undrain`, {}, () => act(`nodes/${id}/drain`))))
      : rowButton('Drain', id, () => openDialog(DrainDialog, { id }));
  return [drain, rowButton('Remove', id, () => openDialog(RemoveDialog, { id }))];
}

/** @param {{ shard: Shard }} props */
export function SplitDialog({ shard: { id } }) {
  const [at, setAt] = useState('');
  return endpointDialog(`shards/${id}/split`, at ? { at } : {}, {
    title: `Split ${id}`,
    fields: html`<label>
      First key of the new shard
      <input class="mono" value=${at} onInput=${typed(setAt)} placeholder="The middle, by size"
        autocapitalize="none" spellcheck=${false} />
    </label>`,
    command: `nomad shard split ${id}${at && ` --at=${quote(at)}`}`,
    verb: 'Split',
  });
}

/** @param {Shard} shard */
export const splitButton = (shard) =>
  !shard.meta && rowButton('Split', shard.id, () => openDialog(SplitDialog, { shard }));

/** @param {{ shard: Shard }} props */
export const MergeDialog = ({ shard: { id } }) =>
  endpointDialog(
    `shards/${id}/merge`,
    {},
    { title: `Merge ${id} with the next shard`, command: `nomad shard merge ${id}`, verb: 'Merge' },
  );

/** @param {{ shard: Shard }} props */
export function LeadDialog({ shard: { id, leader, replicas } }) {
  const followers = replicas.filter((node) => node !== leader);
  const [to, setTo] = useState(followers[0] ?? leader);
  return endpointDialog(
    `shards/${id}/lead`,
    { to },
    {
      title: `Transfer the leadership of ${id}`,
      fields: select('New leader', followers, to, setTo),
      command: `nomad shard lead ${id} --to ${to}`,
      verb: 'Transfer',
      undo: leader ? () => act(`shards/${id}/lead`, { to: leader }) : undefined,
    },
  );
}

/** @param {{ cluster: Cluster, shard?: Shard }} props */
export function MigrateDialog({ cluster: { shards, nodes }, shard: given }) {
  const [choice, setChoice] = useState({
    shard: given?.id ?? shards.find(({ meta }) => !meta)?.id,
    from: '',
    to: '',
    p99: '',
  });
  const set = (/** @type {string} */ name) => (/** @type {string} */ value) => setChoice({ ...choice, [name]: value });
  const shard = shards.find(({ id }) => id === choice.shard) ?? shards[0];
  // Every node that is no voter of the meta shard is its learner, and can take over a vote.
  const targets = nodes.filter(({ id, state }) => state === 'up' && !shard.replicas.includes(id)).map(({ id }) => id);
  const from = shard.replicas.includes(choice.from) ? choice.from : shard.replicas[0];
  const to = targets.includes(choice.to) ? choice.to : targets[0];
  const p99 = Number(choice.p99) || undefined;
  const [force, forceField, flag] = useForce('Allow two replicas in one zone');
  return endpointDialog(
    'migrations',
    { shard: shard.id, from, to, keep_p99_ms: p99, force },
    {
      title: 'Move a replica',
      fields: html`<div class="fields">
        ${select(
          'Shard',
          shards.map(({ id }) => id),
          shard.id,
          set('shard'),
        )}
        ${select('From', shard.replicas, from, set('from'))}
        ${select('To', targets, to, set('to'))}
      </div>
      <label>
        Slow the copy while p99 latency exceeds (ms)
        <input type="number" min="1" value=${choice.p99} onInput=${typed(set('p99'))}
          placeholder="The cluster's setting" />
      </label>
      ${nodes.some(({ zone }) => zone) && forceField}`,
      command: `nomad migrate --shard ${shard.id} --from ${from} --to ${to}${p99 ? ` --keep-p99 ${p99}ms` : ''}${flag}`,
      verb: 'Move',
      incomplete: !to && `Every node that is up has a replica of ${shard.id}.`,
    },
  );
}

export const RebalanceDialog = () =>
  actionDialog({
    title: 'Rebalance the cluster',
    dryRun: (signal) => /** @type {Promise<Plan>} */ (call('POST', 'plans', { json: { rebalance: true }, signal })),
    effects: (plan) =>
      effects({ summary: plan.changes.length ? plan.summary : 'The nodes are balanced.', warnings: [], plan }),
    pointless: (plan) => !plan.changes.length,
    command: 'nomad migrate plan --rebalance -o json > plan.json && nomad migrate apply plan.json',
    verb: 'Rebalance',
    run: async ({ made_for, changes }) => ({
      text: `Started plan ${(await post('plans/apply', { made_for, changes })).id}.`,
    }),
  });

/**
 * The dialog that changes a setting. It replaces only the value that its dry run has shown.
 * @param {string} name
 * @param {string | null} value Null restores the default.
 * @param {Omit<import('./dialog.js').Action<unknown>, 'dryRun' | 'effects' | 'run'>} action
 */
export function settingDialog(name, value, action) {
  /** @type {(etag: string, options?: import('./api.js').Options) => Promise<Response>} */
  const change = (etag, options) =>
    send(value === null ? 'DELETE' : 'PUT', `config/${name}`, {
      ...options,
      headers: { 'If-Match': etag },
      json: value === null ? undefined : { value },
    });
  return actionDialog({
    ...action,
    inputs: [value],
    async dryRun(signal) {
      const current = await send('GET', `config/${name}`, { signal });
      const [etag, { text }] = [current.headers.get('ETag') ?? '', await current.json()];
      return { etag, before: text, after: await (await change(etag, { query: { dry_run: true }, signal })).json() };
    },
    effects: ({ before, after }) => [report(after), facts([['Current value', prose(before)]])],
    async run({ etag, before }) {
      const response = await change(etag);
      const { text, undo } = await response.json();
      const warnings = warningsOf(response);
      return { text: `${name} is now ${text}.`, warnings, undo: undoBy(undo, `${name} is now ${before}.`) };
    },
  });
}

export function LimitDialog() {
  const [text, setText] = useState('');
  const rate = Number(text) ? `${text}MiB` : text;
  return settingDialog('migration_bytes_per_s', rate, {
    title: 'Limit the copy rate',
    fields: html`<label>MiB per second, or 0 for no limit<input type="number" min="0" required
      value=${text} onInput=${typed(setText)} /></label>
      <p class="muted">The limit also applies to migrations in progress.</p>`,
    command: nomad('migrate limit', [Number(text) ? `${rate}/s` : rate]),
    verb: 'Set limit',
    incomplete: !text,
  });
}

/** @param {{ id: string }} props */
const CancelDialog = ({ id }) =>
  endpointDialog(
    `migrations/${id}/cancel`,
    {},
    { title: `Cancel ${id}`, command: `nomad migrate cancel ${id}`, verb: 'Cancel migration', danger: true },
  );

/** @param {import('./cluster.js').Migration} migration */
export function migrationActions({ id, actions, undoLeftMs }) {
  const order = (/** @type {string} */ verb) => () => act(`migrations/${id}/${verb}`);
  const [verb, opposite] = actions.includes('resume') ? ['resume', 'pause'] : ['pause', 'resume'];
  return [
    actions.includes(verb) &&
      rowButton(capital(verb), id, () => perform(() => act(`migrations/${id}/${verb}`, {}, order(opposite)))),
    actions.includes('cancel') && rowButton('Cancel', id, () => openDialog(CancelDialog, { id })),
    actions.includes('undo') &&
      html`<${Guarded} needs="operate" kind="quiet strong" subject=${id} run=${() => perform(order('undo'))}>
        Undo ${undoLeftMs > 0 && countdown(undoLeftMs)}
      <//>`,
  ];
}

/** @param {{ id: string }} props */
const StopDialog = ({ id }) =>
  actionDialog({
    title: `Stop ${id}`,
    dryRun: (signal) => get(`plans/${id}`, {}, signal),
    effects: ({ moves, moved, in_progress }) =>
      facts([
        ['Finished', count(moved)],
        ['Will still finish', count(in_progress)],
        ['Will not start', count(moves - moved - in_progress)],
      ]),
    command: `nomad migrate stop ${id}`,
    verb: 'Stop plan',
    run: () => post(`plans/${id}/stop`).then(() => ({ text: `${id} starts no more migrations.` })),
  });

/** @param {import('./cluster.js').Plan[]} plans */
export const planTable = (plans) =>
  table({
    label: 'Plans',
    rows: plans.toReversed(),
    id: (plan) => plan.id,
    first: 5,
    empty: '',
    columns: [
      ['Plan', ({ id }) => id, 'tenth'],
      [
        'State',
        ({ state }) => status(state === 'done' ? 'good' : state === 'stopped' ? 'idle' : 'busy', capital(state)),
        'tenth',
      ],
      ['Moves', ({ moved, moves }) => html`${meter(moved / (moves || 1), 'long busy')} ${moved} of ${moves}`, 'tenth'],
      ['Started', (plan) => time(plan.started_at_ms), 'wide number tenth'],
      ['Reason', ({ reason }) => prose(reason ?? NONE), 'wide wrap muted'],
      [
        '',
        ({ id, state }) => state === 'running' && rowButton('Stop', id, () => openDialog(StopDialog, { id })),
        'actions',
      ],
    ],
  });
