// Draws the vertices, edges and paths of a small Cypher result with a force-directed layout. The layout uses no random
// numbers, so the same result always looks the same.
import { html, useId, useMemo } from './vendor/preact.js';
import { escape } from './bytes.js';
import { plural } from './format.js';
import { Panel } from './widgets.js';

/** @typedef {{ from: string, type: string, to: string }} Edge */
/** @typedef {{ x: number, y: number }} Point */

const VERTICES_MAX = 50;
const EDGES_MAX = 200;
/** The preferred length of an edge, the radius of a vertex, and the space for names around the drawing, in pixels. */
const [LENGTH, RADIUS, MARGIN] = [110, 7, 80];
const ROUNDS = 200;

/**
 * Finds the vertices and edges anywhere in the rows, each once.
 * @param {unknown[][]} rows
 */
export function elementsOf(rows) {
  const [ids, edges] = [/** @type {Set<string>} */ (new Set()), /** @type {Map<string, Edge>} */ (new Map())];
  /** @param {any} value */
  function visit(value) {
    if (value === null || typeof value !== 'object') return;
    const { id, from, type, to, rank, properties } = value;
    if (properties && typeof id === 'string') {
      ids.add(id);
    } else if (properties && [from, type, to].every((name) => typeof name === 'string')) {
      ids.add(from).add(to);
      edges.set(JSON.stringify([from, type, to, rank]), value);
    } else {
      Object.values(value).forEach(visit);
    }
  }
  visit(rows);
  return { ids: [...ids], edges: [...edges.values()] };
}

/**
 * Nearby vertices repel each other, edges pull their ends together, and a pull to the center gathers separate parts.
 * @param {number} count
 * @param {number[][]} links the indexes of the two ends of each edge
 * @returns {Point[]}
 */
function layOut(count, links) {
  const points = Array.from({ length: count }, (_, at) => {
    const distance = (LENGTH / 2) * Math.sqrt(at);
    return { x: distance * Math.cos(2.4 * at), y: distance * Math.sin(2.4 * at) };
  });
  const linked = new Set(links.flatMap(([a, b]) => [`${a} ${b}`, `${b} ${a}`]));
  for (let round = ROUNDS; round > 0; round--) {
    points.forEach((point, a) => {
      // The stronger vertical pull makes the drawing wider than it is high.
      let [x, y] = [-0.1 * point.x, -0.3 * point.y];
      points.forEach((other, b) => {
        const [dx, dy] = [point.x - other.x, point.y - other.y];
        const distance = Math.max(1, Math.hypot(dx, dy));
        const repulsion = distance < 2 * LENGTH ? (LENGTH / distance) ** 2 : 0;
        const push = repulsion - (linked.has(`${a} ${b}`) ? distance / LENGTH : 0);
        [x, y] = [x + dx * push, y + dy * push];
      });
      const share = Math.min(1, round / 5 / Math.hypot(x, y));
      [point.x, point.y] = [point.x + x * share, point.y + y * share];
    });
  }
  return points;
}

/**
 * The path of an edge and the position of its name. Each further edge between the same vertices bends more.
 * @param {Point} from
 * @param {Point} to
 * @param {number} bend
 */
function curve(from, to, bend) {
  if (from === to) {
    const [{ x, y }, size] = [from, 45 + 20 * Math.abs(bend)];
    const d = `M${x - 4},${y - RADIUS} C${x - size / 2},${y - size} ${x + size / 2},${y - size} ${x + 4},${y - RADIUS}`;
    return { d, x, y: y - 0.8 * size };
  }
  const [dx, dy] = [to.x - from.x, to.y - from.y];
  const offset = (44 * bend) / Math.hypot(dx, dy);
  const [x, y] = [from.x + dx / 2 - dy * offset, from.y + dy / 2 + dx * offset];
  const inset = (RADIUS + 1) / Math.hypot(x - to.x, y - to.y);
  const d = `M${from.x},${from.y} Q${x},${y} ${to.x + (x - to.x) * inset},${to.y + (y - to.y) * inset}`;
  return { d, x: (from.x + dx / 2 + x) / 2, y: (from.y + dy / 2 + y) / 2 + 12 * bend * Math.sign(dx) };
}

/** @param {string} name */
const short = (name) => escape(name.slice(0, 20), '\\').slice(0, 20) + (name.length > 20 ? '…' : '');

/** @param {ReturnType<typeof elementsOf>} props */
function Figure({ ids, edges }) {
  const arrow = useId();
  const links = edges.map(({ from, to }) => [ids.indexOf(from), ids.indexOf(to)]);
  const points = useMemo(() => layOut(ids.length, links), [ids, edges]);
  const [xs, ys] = [points.map(({ x }) => x), points.map(({ y }) => y)];
  const [left, top] = [Math.min(...xs) - MARGIN, Math.min(...ys) - MARGIN];
  const [width, height] = [Math.max(...xs) + MARGIN - left, Math.max(...ys) + MARGIN - top];
  const pairs = links.map(([a, b]) => `${Math.min(a, b)} ${Math.max(a, b)}`);
  const lines = links.map(([a, b], at) => {
    const parallel = pairs.flatMap((pair, other) => (pair === pairs[at] ? [other] : []));
    const bend = a === b ? parallel.indexOf(at) : (parallel.indexOf(at) - (parallel.length - 1) / 2) * Math.sign(b - a);
    const { d, x, y } = curve(points[a], points[b], bend);
    return html`<g class="edge"><path d=${d} marker-end="url(#${arrow})" />
      <text x=${x} y=${y + 4}>${short(edges[at].type)}</text></g>`;
  });
  const dots = points.map(
    ({ x, y }, at) =>
      html`<g class="vertex"><circle cx=${x} cy=${y} r=${RADIUS} />
        <text x=${x} y=${y + RADIUS + 14}>${short(ids[at])}</text></g>`,
  );
  return html`<div class="drawing" role="region" aria-label="Vertices and edges" tabindex="0">
    <svg role="img" aria-label="The vertices and edges of the result table" width=${width} height=${height}
      viewBox="${left} ${top} ${width} ${height}">
      <marker id=${arrow} viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" orient="auto">
        <polygon points="0,0 8,4 0,8" /></marker>
      ${lines}${dots}
    </svg>
  </div>`;
}

/** @param {{ rows: unknown[][] }} props */
export function Drawing({ rows }) {
  const { ids, edges } = useMemo(() => elementsOf(rows), [rows]);
  if (!ids.length) return null;
  const note = `${ids.length} ${ids.length === 1 ? 'vertex' : 'vertices'}, ${plural(edges.length, 'edge')}`;
  return html`<${Panel} title="Drawing" note=${note}>
    ${
      ids.length > VERTICES_MAX || edges.length > EDGES_MAX
        ? html`<p class="empty">A drawing has at most ${VERTICES_MAX} vertices and ${EDGES_MAX} edges. Add a LIMIT.</p>`
        : html`<${Figure} ids=${ids} edges=${edges} />`
    }
  <//>`;
}
