// The Backups screen: which times can be restored, the schedule, the log, and recent backups and restores.
//
// It only reads, because starting a backup would let a user write to any location with a node's privileges.
import { html } from '../vendor/preact.js';
import { get } from '../api.js';
import { quote } from '../bytes.js';
import { capital, count, duration, NONE, size } from '../format.js';
import { useResource } from '../resource.js';
import { Command, facts, Heading, loaded, meter, Panel, prose, status, symbol, table, time } from '../widgets.js';

/**
 * @typedef {{ id: string, kind: string, state: string, location: string | null, user: string | null,
 *   started_at_ms: number, bytes: number, total_bytes: number | null, keys: number, failed: string | null }} Run
 * @typedef {{ id: string, location: string, time_ms: number, bytes: number }} Last
 * @typedef {{ location: string, keep_ms: number, since_ms: number | null, upto_ms: number | null,
 *   failed: string | null }} Log
 * @typedef {{ last: Last | null, failed: string | null, log: Log | null, restorable_from_ms: number | null,
 *   restorable_until_ms: number | null, running: Run[] }} State
 * @typedef {{ location: string | null, every_ms: number | null, keep: string | null,
 *   bytes_per_s: number | null }} Schedule
 */

const REFRESH_MS = 2000;
/** @type {Record<string, import('../widgets.js').Level>} */
const LEVELS = { running: 'busy', done: 'good', failed: 'bad' };

/** @param {string} location */
const place = (location) => html`<span class="mono">${prose(location)}</span>`;

/** @param {string | null} cause */
const failure = (cause) => cause && html`<p>${symbol('bad')}The last attempt failed: ${prose(cause)}</p>`;

/**
 * @param {string} text
 * @param {string} command
 */
const absent = (text, command) => html`<p class="muted">${text}</p><${Command} text=${command} />`;

/** @param {State} state */
function latest({ last, restorable_from_ms: from, restorable_until_ms: until }) {
  if (!until) return absent('The cluster knows of no complete backup.', 'nomad backup now LOCATION');
  return html`${facts([
    ['Earliest restorable time', from ? time(from) : null],
    ['Latest restorable time', time(until)],
    ['Last backup', last && time(last.time_ms)],
    ['Size', last && size(last.bytes)],
    ['Location', last && place(last.location)],
  ])}
    ${last && html`<${Command} text="nomad backup ls ${quote(last.location)}" />`}`;
}

/** @param {Schedule} schedule */
function scheduled({ location, every_ms, keep, bytes_per_s }) {
  if (!location) return absent('No backups are scheduled.', 'nomad backup schedule LOCATION --every 1h');
  return facts([
    ['Every', duration(every_ms)],
    ['Keeps', keep ? prose(keep) : 'All backups'],
    ['Rate limit', bytes_per_s ? `${size(bytes_per_s)}/s` : 'None'],
    ['Location', place(location)],
  ]);
}

/** @param {Log | null} log */
function logged(log) {
  if (!log) return absent('The backup log is off.', 'nomad backup log LOCATION --keep 7d');
  const { since_ms, upto_ms } = log;
  return html`${facts([
    ['Covers', since_ms && upto_ms ? html`${time(since_ms)} to ${time(upto_ms)}` : status('busy', 'Starting')],
    ['Keeps', duration(log.keep_ms)],
    ['Location', place(log.location)],
  ])}${failure(log.failed)}`;
}

/**
 * A restore from the history has no location, and counts only keys.
 * @param {Run} run
 */
const progress = ({ state, location, bytes, total_bytes: total }) =>
  state === 'running' && total
    ? html`${meter(bytes / total, 'busy')} ${size(bytes)} of ${size(total)}`
    : html`${location ? size(bytes) : NONE}`;

/** @param {Run} run */
const subject = ({ kind, location, failed }) =>
  html`${capital(kind)} ${kind === 'restore' ? 'from' : 'to'} ${location ? place(location) : 'the history'}
    ${failed && html`<p class="muted">${prose(failed)}</p>`}`;

/** @param {[State, Schedule]} data */
const show = ([state, schedule]) =>
  html`<${Panel} title="What can be restored"><div class="padded details">${latest(state)}</div><//>
    <div class="columns even">
      <${Panel} title="Schedule"><div class="padded details">${scheduled(schedule)}${failure(state.failed)}</div><//>
      <${Panel} title="Backup log"><div class="padded details">${logged(state.log)}</div><//>
    </div>
    <${Panel} title="Backups and restores" note="of the last hour">${table({
      label: 'Backups and restores',
      rows: state.running.toReversed(),
      id: (run) => run.id,
      first: 20,
      empty: 'No backup or restore has run in the last hour.',
      columns: [
        ['Operation', subject, 'wrap'],
        ['State', (run) => status(LEVELS[run.state] ?? 'idle', capital(run.state))],
        ['Data', progress, 'number wide'],
        ['Keys', ({ kind, keys }) => (kind === 'restore' ? count(keys) : NONE), 'number wider'],
        ['User', ({ user }) => prose(user ?? NONE), 'wider clip muted'],
        ['Started', (run) => time(run.started_at_ms), 'wide number'],
      ],
    })}<//>`;

export function Backups() {
  const resource = useResource(
    (signal) => Promise.all([get('backups', {}, signal), get('backups/schedule', {}, signal)]),
    [],
    REFRESH_MS,
  );
  return html`<${Heading} title="Backups" note="To create, schedule or restore a backup, use the command line." />
    ${loaded(resource, show)}`;
}
