// The Jobs screen: the progress of bulk changes, and the controls that pause, resume, cancel and undo them.
import { html, useState } from '../vendor/preact.js';
import { get, post } from '../api.js';
import { actionDialog, openDialog } from '../dialog.js';
import { capital, count, plural } from '../format.js';
import { perform } from '../notices.js';
import { useResource } from '../resource.js';
import { facts, Heading, loaded, meter, Panel, prose, status, table, time } from '../widgets.js';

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
 * @property {number | null} undo_until_ms
 * @property {string | null} error
 * @property {string[]} actions
 */

const REFRESH_MS = 1000;

/** @type {Record<string, import('../widgets.js').Level>} */
const LEVELS = { done: 'good', paused: 'warn', stopped: 'bad', failed: 'bad' };

/**
 * @param {number} id
 * @param {string} verb
 * @param {object} [body]
 */
const order = async (id, verb, body) => ({ text: (await post(`jobs/${id}/${verb}`, body)).summary });

/** @param {{ id: number, verb: string }} props */
function RevertDialog({ id, verb }) {
  const [overwrite, setOverwrite] = useState(false);
  return actionDialog({
    title: `${capital(verb)} job ${id}`,
    fields: html`<label class="inline">
      <input type="checkbox" checked=${overwrite} onChange=${() => setOverwrite(!overwrite)} />
      Also revert keys that other clients have written since</label>`,
    dryRun: (signal) => /** @type {Promise<Job>} */ (get(`jobs/${id}`, {}, signal)),
    effects: ({ description, changed, undo_until_ms }) =>
      html`<p>${prose(description)}</p>
        ${facts([
          ['Changed keys', count(changed)],
          ['Undo until', undo_until_ms ? time(undo_until_ms) : null],
        ])}`,
    command: `nomad job ${verb} ${id}${overwrite ? ' --overwrite' : ''}`,
    verb: `${capital(verb)} job`,
    danger: overwrite,
    run: () => order(id, verb, { overwrite }),
  });
}

/**
 * The permissions of a job depend on its keys, so only the server can check them.
 * @param {Job} job
 */
const jobActions = ({ id, actions }) =>
  actions
    .filter((verb) => verb !== 'forget')
    .map((verb) => {
      const reverts = verb === 'cancel' || verb === 'undo';
      const press = () => (reverts ? openDialog(RevertDialog, { id, verb }) : perform(() => order(id, verb)));
      return html`<button type="button" class="quiet" onClick=${press}>
        ${capital(verb)}<span class="unseen"> job ${id}</span></button>`;
    });

/** @param {Job} job */
function progress({ phase, done, total, changed, kept }) {
  if (!phase) return `${count(changed)} changed${kept ? `, ${count(kept)} kept` : ''}`;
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
