// The Overview screen: whether the cluster is healthy, and what to run if it is not.
import { html, useState } from '../vendor/preact.js';
import { chart } from '../chart.js';
import { SAMPLES_KEPT_MS } from '../cluster.js';
import { compact, count, latency, NONE, plural, size } from '../format.js';
import { link } from '../route.js';
import { Missing } from '../session.js';
import { activeTable, classTable, nodeTable } from '../tables.js';
import { Command, hint, Panel, prose, status, symbol, time } from '../widgets.js';

/** @typedef {import('../cluster.js').Cluster} Cluster */
/** @typedef {import('../cluster.js').Sample} Sample */

const PROBLEMS_FIRST = 6;
/** The charts widen from this span as samples arrive. */
const SPAN_MIN_MS = 60_000;
const STEP_MS = 5000;
const WORDS = { bad: 'Failure', warn: 'Warning', busy: 'In progress', good: 'Healthy', idle: 'Note' };

/** @param {Cluster} cluster */
function verdict({ problems, local }) {
  const serious = problems.filter(({ level }) => level === 'bad' || level === 'warn');
  if (local) return html`${symbol('bad')}The cluster has no quorum`;
  if (!serious.length) return html`${symbol('good')}The cluster is healthy`;
  const verb = serious.length === 1 ? 'needs' : 'need';
  return html`${symbol(serious[0].level)}${plural(serious.length, 'problem')} ${verb} attention`;
}

/** @param {{ cluster: Cluster }} props */
function Problems({ cluster: { problems } }) {
  const [all, setAll] = useState(false);
  if (!problems.length) return null;
  return html`<section class="panel" aria-label="Problems">
    <ul class="problems">
      ${problems.slice(0, all ? undefined : PROBLEMS_FIRST).map(
        (problem) =>
          html`<li key=${problem.id}>
            ${status(problem.level, WORDS[problem.level])}
            <div>
              <span class="strong">${prose(problem.text)}</span>
              <p class="muted small">
                ${problem.sinceMs !== null && html`Since ${time(problem.sinceMs)}. `}
                ${problem.forecast && html`Forecast: ${prose(problem.forecast)}.`}
              </p>
            </div>
            ${hint(problem.hint)}
          </li>`,
      )}
    </ul>
    ${
      !all &&
      problems.length > PROBLEMS_FIRST &&
      html`<footer><button type="button" onClick=${() => setAll(true)}>Show all ${problems.length}</button></footer>`
    }
  </section>`;
}

/** @param {Cluster} cluster */
function figures({ shards, load }) {
  const led = shards.filter((shard) => shard.leader).length;
  /** @type {(term: string, text: string, tone?: string) => unknown} */
  const figure = (term, text, tone) => {
    const [number, ...unit] = text.split(' ');
    return html`<div class="figure">
      <dt>${term}</dt>
      <dd class=${text === NONE ? 'muted' : tone}>${number}<span class="unit"> ${unit.join(' ')}</span></dd>
    </div>`;
  };
  return html`<dl class="panel figures">
    ${figure('Shards with a leader', `${count(led)} of ${count(shards.length)}`, led < shards.length ? 'bad' : '')}
    ${figure('Reads', load ? `${count(load.reads_per_s)} /s` : NONE)}
    ${figure('Writes', load ? `${count(load.writes_per_s)} /s` : NONE)}
    ${figure('Read p99', latency(load?.read_p99_us || null))}
    ${figure('Write p99', latency(load?.write_p99_us || null))}
  </dl>`;
}

/** @param {number[]} values */
const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;
/**
 * Percentiles cannot be averaged, so a step shows its worst second.
 * @param {number[]} values
 */
const worst = (values) => Math.max(...values);

/** @param {Cluster} cluster */
function charts({ samples, nowMs }) {
  const from = Math.min(nowMs - SPAN_MIN_MS, Math.max(nowMs - SAMPLES_KEPT_MS, samples[0]?.atMs ?? nowMs));
  const times = [];
  for (let at = Math.ceil(from / STEP_MS) * STEP_MS; at <= nowMs; at += STEP_MS) times.push(at);
  const steps = times.map((end) => samples.filter(({ atMs }) => atMs > end - STEP_MS && atMs <= end));
  /** @type {(name: keyof Sample, combine: (values: number[]) => number) => (number | null)[]} */
  const column = (name, combine) =>
    steps.map((step) => {
      const values = step.flatMap((sample) => sample[name] ?? []);
      return values.length ? combine(values) : null;
    });
  /** @type {(reads: (number | null)[], writes: (number | null)[]) => import('../chart.js').Series[]} */
  const pair = (reads, writes) => [
    { label: 'reads', tone: 'read', values: reads },
    { label: 'writes', tone: 'write', values: writes },
  ];
  const axis = { times, span: /** @type {[number, number]} */ ([from, nowMs]) };
  const rates = pair(column('reads', mean), column('writes', mean));
  const latencies = pair(column('readP99Us', worst), column('writeP99Us', worst));
  return html`<div class="panel charts">
    ${chart({ ...axis, title: 'Operations per second', format: compact, series: rates })}
    ${chart({ ...axis, title: 'Peak p99 latency', format: latency, series: latencies })}
  </div>`;
}

const firstSteps = () =>
  html`<${Panel} title="The cluster has no keys yet">
    <div class="first-steps padded">
      <p class="muted">Write a key, read it back, and list what is there. You can also <a href=${link('keys')}>
        create a key here</a>.</p>
      <${Command} text="nomad kv put /greeting hello" />
      <${Command} text="nomad kv get /greeting" />
      <${Command} text="nomad range --prefix / --limit 10" />
    </div>
  <//>`;

/** @param {{ cluster: Cluster }} props */
export function Overview({ cluster }) {
  const { nodes, shards, migrations, classes, local } = cluster;
  const active = migrations.filter((migration) => migration.active);
  const summary = [
    `${nodes.filter((node) => node.up).length} of ${plural(nodes.length, 'node')} up`,
    plural(shards.length, 'shard'),
    !local && `${size(cluster.bytes)} of data`,
    cluster.replicas > 0 && `replication factor ${cluster.replicas}`,
  ];
  const toLinks = nodes.length > 1 && html`<a class="button" href=${link('overview/links')}>Show links</a>`;
  return html`<div class="heading verdict">
      <div><h1 tabindex="-1">${verdict(cluster)}</h1><p class="muted">${summary.filter(Boolean).join(' · ')}</p></div>
    </div>
    <${Problems} cluster=${cluster} />
    ${cluster.empty && firstSteps()}
    ${figures(cluster)}
    ${!local && charts(cluster)}
    <${Panel} title="Nodes" tools=${toLinks}>${nodeTable(nodes)}<//>
    ${classes.length > 0 && html`<${Panel} title="Data classes">${classTable(classes)}<//>`}
    <${Missing} permission="operate" consequence="The actions are disabled." />
    ${active.length > 0 && html`<${Panel} title="Migrations in progress">${activeTable(active)}<//>`}`;
}
