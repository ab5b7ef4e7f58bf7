// The table of screens, and the loading of their modules.
//
// The screens that show the cluster's state arrive with the page, because they must keep showing their last data when
// the node stops responding. The others are loaded on their first use.
import { signal } from './vendor/preact.js';
import { Load } from './screens/load.js';
import { Migrations } from './screens/migrations.js';
import { Overview } from './screens/overview.js';
import { Shards } from './screens/shards.js';

/**
 * @typedef {(props: any) => import('./widgets.js').Children} Component
 * @typedef {object} Screen
 * @property {string} title
 * @property {Component} [component] Receives the cluster's state.
 * @property {() => Promise<Component>} [load]
 * @property {boolean} [monitors] Whether it needs the `monitor` permission.
 */

/** @type {Record<string, Screen>} */
export const SCREENS = {
  overview: { title: 'Overview', monitors: true, component: Overview },
  'overview/links': { title: 'Links', monitors: true, load: async () => (await import('./screens/links.js')).Links },
  load: { title: 'Load', monitors: true, component: Load },
  migrations: { title: 'Migrations', monitors: true, component: Migrations },
  shards: { title: 'Shards', monitors: true, component: Shards },
  keys: { title: 'Keys', load: async () => (await import('./screens/keys.js')).Keys },
  access: { title: 'Access', load: async () => (await import('./screens/access.js')).Access },
  query: { title: 'Query', load: async () => (await import('./screens/query.js')).Query },
  jobs: { title: 'Jobs', load: async () => (await import('./screens/jobs.js')).Jobs },
  schemas: { title: 'Schemas', load: async () => (await import('./screens/schemas.js')).Schemas },
  views: { title: 'Views', load: async () => (await import('./screens/views.js')).Views },
  backups: { title: 'Backups', monitors: true, load: async () => (await import('./screens/backups.js')).Backups },
  slow: {
    title: 'Slow requests',
    monitors: true,
    load: async () => (await import('./screens/slow-requests.js')).SlowRequests,
  },
  settings: { title: 'Settings', monitors: true, load: async () => (await import('./screens/settings.js')).Settings },
};

/** The screens that share the last tab. Every user can open the first. */
export const MORE = ['schemas', 'views', 'backups', 'slow', 'settings'];
/** The screen that each tab opens, in the order of the number keys. */
export const TABS = ['overview', 'load', 'migrations', 'shards', 'keys', 'access', 'query', 'jobs', MORE[0]];

/** The result of each import. A browser does not repeat one that has failed, so the failure stays until a reload. */
export const imported = signal(/** @type {Record<string, Component | Error | undefined>} */ ({}));

/** @param {string} name */
export async function importScreen(name) {
  const { load } = SCREENS[name];
  if (!load || imported.peek()[name]) return;
  const result = await load().catch((error) => new Error(`cannot load this screen: ${error}`));
  imported.value = { ...imported.peek(), [name]: result };
}
