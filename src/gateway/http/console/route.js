// Hash routing: `#/SCREEN/ID?NAME=VALUE`. The fragment never reaches a server, and it works under any path prefix.
import { signal } from './vendor/preact.js';

/** @typedef {Record<string, string | null | undefined>} Query */

function parse() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const [screen, id] = path.split('/');
  // An ID becomes part of request paths, so a crafted link must not be able to put anything else there.
  return { screen: screen || 'overview', id: /^\w+$/.test(id ?? '') ? id : '', query: new URLSearchParams(query) };
}

export const route = signal(parse());
addEventListener('hashchange', () => (route.value = parse()));

/**
 * @param {string} path
 * @param {Query} query Parameters without a value are left out.
 */
export function link(path, query = {}) {
  const given = /** @type {string[][]} */ (Object.entries(query).filter(([, value]) => value));
  return `#/${path}${given.length ? `?${new URLSearchParams(given)}` : ''}`;
}

/**
 * A link to the current screen with some parameters changed.
 * @param {Query} changes
 */
export function linkWith(changes) {
  const { screen, id, query } = route.value;
  return link(id ? `${screen}/${id}` : screen, { ...Object.fromEntries(query), ...changes });
}

/**
 * Changes parameters without adding an entry to the browser's history.
 * @param {Query} changes
 */
export function replaceQuery(changes) {
  history.replaceState(null, '', linkWith(changes));
  route.value = parse();
}
