// The Links screen: the matrix of round trips between the nodes, and the links that lose heartbeats.
//
// Each request reaches every member, so the matrix is not part of the Overview screen, and refreshes less often.
import { html, useState } from '../vendor/preact.js';
import { get } from '../api.js';
import { count, duration, latency, NONE, plural } from '../format.js';
import { useResource } from '../resource.js';
import { link } from '../route.js';
import { Filter, Heading, loaded, Panel, prose, status, table } from '../widgets.js';

/**
 * @typedef {{ from: string, to: string, state: string, round_trip_us: number | null, lost: number,
 *   down_ms: number | null, cause: string | null }} Link
 * @typedef {{ nodes: string[], links: Link[] }} Matrix
 */

const REFRESH_MS = 5000;
/** More nodes than this are drawn, because a table would have too many cells to read. */
const TABLE_NODES_MAX = 12;
/** The marks of the drawing, in cells of 10 by 10. They differ by shape as well as by color. */
const MARKS = { idle: 'm4 4h2v2h-2z', warn: 'm5 1l4 8h-8z', bad: 'h10v10h-10z' };

/** @param {Link} link */
const level = ({ state, lost }) => (state === 'down' ? 'bad' : state !== 'up' ? 'idle' : lost ? 'warn' : 'good');

/** @param {Link} one */
function cell(one) {
  const time = one.round_trip_us === null ? 'Up' : latency(one.round_trip_us);
  const words = { bad: 'Down', idle: 'Unknown', warn: `${one.lost}% lost`, good: time };
  return level(one) === 'good' ? time : status(level(one), words[level(one)]);
}

/** @param {Matrix} matrix */
function grid({ nodes, links }) {
  const cells = new Map(links.map((one) => [`${one.from} ${one.to}`, cell(one)]));
  /** @param {string} from */
  const row = (from) => nodes.map((to) => html`<td class="number">${cells.get(`${from} ${to}`) ?? NONE}</td>`);
  return html`<div class="matrix" role="group" aria-label="Matrix" tabindex="0"><table aria-label="Round trips">
    <thead><tr><th scope="col">From</th>${nodes.map((to) => html`<th scope="col" class="number">${to}</th>`)}</tr></thead>
    <tbody>${nodes.map((from) => html`<tr><th scope="row">${from}</th>${row(from)}</tr>`)}</tbody>
  </table></div>`;
}

/** @param {Matrix} matrix */
function drawing({ nodes, links }) {
  const at = new Map(nodes.map((node, index) => [node, 10 * index]));
  const side = 10 * nodes.length;
  const paths = Object.entries(MARKS).map(([tone, mark]) => {
    const marks = links
      .filter((one) => level(one) === tone)
      .map(({ from, to }) => `M${at.get(to)} ${at.get(from)}${mark}`);
    return html`<path class=${tone} fill="currentColor" d=${marks.join('')} />`;
  });
  return html`<div class="matrix padded">
    <svg viewBox="0 0 ${side} ${side}" role="img" aria-label="The states of all links. The table below lists them.">
      <path class="lane" d="M0 0H${side}V${side}H0z" />${paths}
    </svg>
    <p class="muted small">Rows and columns run from ${nodes[0]} to ${nodes.at(-1)}. A square is a down link, a triangle
      a lossy one, and a dot an unknown one.</p>
  </div>`;
}

/** @param {{ matrix: Matrix }} props */
function Details({ matrix: { links } }) {
  const [node, setNode] = useState('');
  // The many links to a node that has not reported must not hide a broken link between two running nodes.
  const running = new Set(links.filter(({ state }) => state !== 'unknown').map(({ from }) => from));
  const rank = (/** @type {Link} */ one) => (one.state === 'down' ? 200 + Number(running.has(one.to)) : one.lost);
  const rows = links.filter((one) => (node ? one.from === node || one.to === node : rank(one) > 0));
  const title = node ? 'Links of one node' : 'Links with losses';
  const filter = html`<${Filter} label="Node, such as n1" value=${node} set=${setNode} />`;
  return html`<${Panel} title=${title} tools=${filter}>${table({
    label: title,
    rows: rows.sort((a, b) => rank(b) - rank(a)),
    id: ({ from, to }) => `${from} ${to}`,
    first: 20,
    empty: node ? 'No node has this name.' : 'No node reports a lost heartbeat.',
    columns: [
      ['Link', ({ from, to }) => `${from} → ${to}`],
      ['State', cell],
      ['Down for', ({ down_ms }) => duration(down_ms), 'number wide'],
      ['Cause', ({ cause }) => prose(cause ?? NONE), 'wrap muted'],
    ],
  })}<//>`;
}

/** @param {Matrix} matrix */
function show(matrix) {
  const { nodes, links } = matrix;
  if (!links.length) return html`<p class="panel empty">A single node has no links.</p>`;
  const up = `${count(links.filter(({ state }) => state === 'up').length)} of ${plural(links.length, 'link')} up`;
  return html`<${Panel} title="From each node to the others" note=${up}>
      ${nodes.length > TABLE_NODES_MAX ? drawing(matrix) : grid(matrix)}
    <//>
    <${Details} matrix=${matrix} />`;
}

export function Links() {
  const matrix = useResource((cancelled) => get('links', {}, cancelled), [], REFRESH_MS);
  return html`<${Heading} title=${html`<a href=${link('overview')}>Overview</a> <span class="muted">/</span> Links`}
      note="Losses count the last 100 heartbeats. A link is unknown if its first node has not reported." />
    ${loaded(matrix, show)}`;
}
