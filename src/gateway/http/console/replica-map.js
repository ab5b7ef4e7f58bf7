// The replica map: one row per node, and one column per shard in key order.
//
// Each state is one SVG path, so thousands of shards add no elements. The Shards screen has the same data as a table.
import { html, useMemo, useState } from './vendor/preact.js';
import { useWidth } from './chart.js';
import { size } from './format.js';
import { link } from './route.js';
import { prose } from './widgets.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {'follower' | 'leader' | 'down' | 'leaving' | 'arriving'} Role */

/** In drawing order: the rarer states come last, so that their neighbors cannot hide them. */
const ROLES = /** @type {const} */ (['follower', 'leader', 'down', 'leaving', 'arriving']);
/** The mark within a cell, relative to the cell's center. States differ by shape as well as by color. */
const GLYPHS = {
  follower: '',
  leader: 'm-1.5 0a1.5 1.5 0 1 0 3 0a1.5 1.5 0 1 0-3 0h2',
  down: 'm-3-3l6 6m0-6l-6 6',
  leaving: 'm-3.5 0h7',
  arriving: 'm-3.5 0h7m-3.5-3.5v7',
};
const LEFT = 36;
const TOP = 20;
const COLUMN_MAX = 160;

/**
 * @param {Cluster} cluster
 * @param {number} column The width of a column.
 * @param {number} row The height of a row.
 */
function draw({ nodes, shards, migrations }, column, row) {
  const rows = new Map(nodes.map((node, at) => [node.id, at]));
  const down = new Set(nodes.filter((node) => !node.up).map((node) => node.id));
  const moving = new Map(migrations.filter((one) => one.active).map((one) => [one.shard, one]));
  const cells = { follower: '', leader: '', down: '', leaving: '', arriving: '' };
  const glyphs = { ...cells };
  let routes = '';
  const gap = column >= 16 ? 4 : column >= 5 ? 1 : 0;
  shards.forEach((shard, at) => {
    const move = moving.get(shard.id);
    const [source, target] = [rows.get(move?.from ?? ''), rows.get(move?.to ?? '')];
    if (column >= 40 && source !== undefined && target !== undefined) {
      const direction = Math.sign(target - source);
      const middle = (/** @type {number} */ lane) => TOP + lane * row + (row - 4) / 2;
      const tip = middle(target) - (direction * (row - 4)) / 2;
      const head = `m-4 ${-5 * direction}l4 ${5 * direction}l4 ${-5 * direction}`;
      routes += `M${LEFT + at * column + 10} ${middle(source)}V${tip}${head}`;
    }
    for (const node of new Set([...shard.replicas, ...(move ? [move.from, move.to] : [])])) {
      const lane = rows.get(node);
      if (lane === undefined) continue;
      /** @type {Role} */
      let role = node === shard.leader ? 'leader' : 'follower';
      if (node === move?.from) role = 'leaving';
      if (node === move?.to) role = 'arriving';
      if (down.has(node) || (shard.unhealthy.includes(node) && node !== move?.to)) role = 'down';
      const width = Math.max(column - gap, role === 'leader' || role === 'follower' ? 0 : 3);
      const [x, y, height] = [LEFT + at * column, TOP + lane * row, row - 4];
      cells[role] += `M${x.toFixed(2)} ${y}h${width.toFixed(2)}v${height}h-${width.toFixed(2)}z`;
      if (column >= 16 && GLYPHS[role]) glyphs[role] += `M${x + width / 2} ${y + height / 2}${GLYPHS[role]}`;
    }
  });
  const states = ROLES.map(
    (role) => html`<path class=${role} d=${cells[role]} /><path class="glyph of-${role}" d=${glyphs[role]} />`,
  );
  return html`${states}<path class="route" d=${routes} />`;
}

export const mapLegend = () =>
  html`<ul class="legend">
    ${
      /** @type {const} */ (['leader', 'follower', 'arriving', 'leaving', 'down']).map(
        (role) =>
          html`<li>
          <svg width="16" height="16" aria-hidden="true">
            <path class=${role} d="M1 1h14v14H1z" /><path class="glyph of-${role}" d="M8 8${GLYPHS[role]}" />
          </svg>
          ${role}
        </li>`,
      )
    }
  </ul>`;

/** @param {{ cluster: Cluster }} props */
export function ReplicaMap({ cluster }) {
  const { nodes, shards } = cluster;
  const [element, width] = useWidth();
  const [pointed, setPointed] = useState(-1);
  const exact = Math.min(COLUMN_MAX, Math.max(0, width - LEFT) / shards.length);
  const column = exact >= 16 ? Math.floor(exact) : exact;
  const row = nodes.length > 12 ? 16 : 28;
  const paths = useMemo(() => width > 0 && draw(cluster, column, row), [cluster, column, row]);
  const every = Math.ceil((shards.length > 100 ? 72 : 36) / (column || 1));
  const labeled = [...shards.keys()].filter((at) => at % every === 0 && LEFT + (at + 0.5) * column + 8 < width);
  const shard = shards[pointed];
  const height = TOP + nodes.length * row;
  const laneWidth = column * shards.length - (column >= 16 ? 4 : 0);
  const lanes = nodes.map((_, at) => `M${LEFT} ${TOP + at * row}h${laneWidth}v${row - 4}H${LEFT}z`);
  const outlined = Math.max(column, 4);
  const outline = `M${LEFT + pointed * column - 2} ${TOP - 2}h${outlined}V${height - 2}h-${outlined}z`;
  /** @param {MouseEvent & { currentTarget: Element }} event */
  const indexAt = (event) =>
    Math.floor((event.clientX - event.currentTarget.getBoundingClientRect().left - LEFT) / column);
  /** @param {MouseEvent & { currentTarget: Element }} event */
  function open(event) {
    const clicked = shards[indexAt(event)];
    if (clicked) location.hash = link(`shards/${clicked.id}`);
  }
  return html`<div class="map" ref=${element}>
    <svg width=${width} height=${height} role="img"
      aria-label="Replicas by node and shard. The Shards screen lists them."
      onPointerMove=${(/** @type {any} */ event) => setPointed(indexAt(event))}
        onPointerLeave=${() => setPointed(-1)} onClick=${open}>
      ${nodes.map((node, at) => html`<text y=${TOP + at * row + row / 2 + 2}>${node.id}</text>`)}
      <path class="lane" d=${lanes.join('')} />
      ${labeled.map(
        (at) => html`<text x=${LEFT + (at + 0.5) * column - 2} y="12" text-anchor="middle">
        ${shards[at].id}</text>`,
      )}
      ${paths}
      ${shard && html`<path class="pointed" d=${outline} />`}
    </svg>
    <p>
      ${
        shard
          ? html`${shard.id} · ${size(shard.bytes)} · ${shard.status} · ${prose(shard.range)}`
          : html`Shards are in key order. <a href=${link('shards')}>Show as a table</a>`
      }
    </p>
  </div>`;
}
