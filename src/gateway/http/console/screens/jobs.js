// The Jobs screen: the progress of bulk changes, and the controls that pause, resume, cancel and undo them.
import { html, useState } from '../vendor/preact.js';
import { call, get, LONG_REQUEST, post } from '../api.js';
import { field } from '../bytes.js';
import { actionDialog, closeDialog, Dialog, openDialog, report } from '../dialog.js';
import { capital, count, plural } from '../format.js';
import { perform } from '../notices.js';
import { useResource } from '../resource.js';
import { Command, Heading, loaded, meter, name, Panel, prose, status, table, time, typed } from '../widgets.js';

/**
 * @typedef {object} Job
 * @property {number} id
 * @property {string} description
 * @property {string} state
 * @property {boolean} settled
 * @property {string | null} user
 * @property {number} started_at_ms
 * @property {number | null} ended_at_ms
 * @property {string | null} phase
 * @property {number} done
 * @property {number | null} total
 * @property {number} changed
 * @property {number} kept
 * @property {number | null} undoes
 * @property {string | null} error
 * @property {string[]} actions
 */

const REFRESH_MS = 1000;
/** How long a notice waits for the result of an undo. */
const WAIT_MS = 3000;

/** The labels of the values of `--on-conflict`. */
const POLICIES = {
  '': 'Keep them, and refuse any other conflict',
  keep: 'Keep them, and skip any other conflict',
  overwrite: 'Overwrite them',
  rename: 'Keep them, and write the old values under restored/',
};

/** @type {Record<string, import('../widgets.js').Level>} */
const LEVELS = { done: 'good', paused: 'warn', stopped: 'bad', failed: 'bad' };

/**
 * Starts the job that reverts another one, and reports its result if it ends soon.
 * @param {number} id
 * @param {string} verb
 * @param {object} [body]
 * @returns {Promise<import('../notices.js').Outcome>}
 */
export async function revert(id, verb, body) {
  const { job: started, warnings } = await post(`jobs/${id}/${verb}`, body);
  /** @type {Job} */
  const job = await get(`jobs/${started.id}`, { wait_ms: WAIT_MS }).catch(() => started);
  if (job.settled && job.error) throw new Error(`cannot ${verb} job ${id}: ${job.error}`);
  const result = job.settled ? `: ${counts(job)}` : '';
  return { text: `The ${verb} of job ${id} is ${job.state}${result}.`, warnings: warnings.join('; ') };
}

/** @param {{ id: number, verb: string, first?: string }} props `first` is the policy that is chosen at first. */
function RevertDialog({ id, verb, first = '' }) {
  const [policy, setPolicy] = useState(first);
  const body = { on_conflict: policy || undefined };
  return actionDialog({
    title: `${capital(verb)} job ${id}`,
    fields: html`<label>Keys that other clients have written since
      <select value=${policy} onChange=${typed(setPolicy)}>
        ${Object.entries(POLICIES).map(([value, label]) => html`<option value=${value}>${label}</option>`)}
      </select></label>`,
    inputs: [policy],
    dryRun: (signal) =>
      call('POST', `jobs/${id}/${verb}`, { ...LONG_REQUEST, json: { ...body, dry_run: true }, signal }),
    effects: report,
    command: `nomad job ${verb} ${id}${policy && ` --on-conflict ${policy}`}`,
    verb: `${capital(verb)} job`,
    danger: policy === 'overwrite',
    run: () => revert(id, verb, body),
  });
}

/** @param {{ job: Job }} props */
function KeptDialog({ job: { id, undoes } }) {
  /** @type {import('../resource.js').Resource<{ keys: { database: number }[], next: number | null }>} */
  const kept = useResource((signal) => get(`jobs/${id}/kept`, {}, signal), []);
  const restore = () => openDialog(RevertDialog, { id: undoes ?? 0, verb: 'undo', first: 'rename' });
  return html`<${Dialog} title="Keys that job ${id} has kept">
    <div class="stack">
      ${loaded(kept, ({ keys, next }) => [
        table({
          label: 'Kept keys',
          rows: keys,
          first: 10,
          empty: 'The job has kept no key.',
          columns: [
            ['Key', (row) => name(field(row, 'key')), 'wrap'],
            ['Database', ({ database }) => database, 'number'],
          ],
        }),
        next && html`<p class="muted">These are the first ${count(next)}. The command lists all.</p>`,
      ])}
      <${Command} text="nomad job show ${id} --kept" />
      <footer>
        <button type="button" onClick=${closeDialog}>Close</button>
        ${undoes && html`<button type="button" onClick=${restore}>Restore their old values</button>`}
      </footer>
    </div>
  <//>`;
}

/**
 * The permissions of a job depend on its keys, so only the server can check them.
 * @param {Job} job
 */
function jobActions(job) {
  const { id, actions, kept } = job;
  /** @param {string} verb */
  function press(verb) {
    if (verb === 'kept keys') openDialog(KeptDialog, { job });
    else if (verb === 'cancel' || verb === 'undo') openDialog(RevertDialog, { id, verb });
    else perform(async () => ({ text: (await post(`jobs/${id}/${verb}`)).summary }));
  }
  return [...actions.filter((verb) => verb !== 'forget'), ...(kept ? ['kept keys'] : [])].map(
    (verb) => html`<button type="button" class="quiet" onClick=${() => press(verb)}>
      ${capital(verb)}<span class="unseen"> job ${id}</span></button>`,
  );
}

/** @param {Job} job */
const counts = ({ changed, kept }) => `${count(changed)} changed${kept ? `, ${count(kept)} kept` : ''}`;

/** @param {Job} job */
function progress(job) {
  const { phase, done, total } = job;
  if (!phase) return counts(job);
  const text = `${capital(phase)} ${count(done)}`;
  return total ? html`${meter(done / total, 'long busy')} ${text} of ${count(total)}` : text;
}

/** @param {Job[]} jobs Oldest first. */
function jobTable(jobs) {
  const unfinished = jobs.filter((job) => job.ended_at_ms === null);
  const ended = jobs.filter((job) => job.ended_at_ms !== null);
  return html`<${Panel} title="Recent jobs" note=${`${plural(unfinished.length, 'job')} unfinished`}>
    ${table({
      label: 'Jobs',
      rows: [...unfinished, ...ended.toReversed()],
      id: (job) => String(job.id),
      first: 20,
      empty: 'No job has run recently.',
      columns: [
        ['ID', ({ id }) => id, 'wide muted'],
        [
          'Job',
          ({ description, error }) => html`${prose(description)}${error && html`<p class="muted">${prose(error)}</p>`}`,
          'fill wrap',
        ],
        ['State', ({ state, settled }) => status(LEVELS[state] ?? (settled ? 'idle' : 'busy'), capital(state))],
        ['Progress', progress, 'wide'],
        ['User', ({ user }) => prose(user ?? ''), 'wider clip muted'],
        ['Started', (job) => time(job.started_at_ms), 'wider number'],
        ['', jobActions, 'actions'],
      ],
    })}
  <//>`;
}

export function Jobs() {
  const list = useResource(
    (signal) => /** @type {Promise<{ jobs: Job[] }>} */ (get('jobs', {}, signal)),
    [],
    REFRESH_MS,
  );
  const note = 'Deletions by prefix, flushes, schema changes, drops and restores run as jobs.';
  return html`<${Heading} title="Jobs" note=${note} />${loaded(list, ({ jobs }) => jobTable(jobs))}`;
}
