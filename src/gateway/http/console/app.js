// The console's entry point: the header, the banners, and the screen that the fragment names.
import { html, render, useEffect, useErrorBoundary, useRef } from './vendor/preact.js';
import { ApiError, call, loginExpired } from './api.js';
import { cluster, pollError, stale, startPolling } from './cluster.js';
import { closeDialog, dialog, openDialog } from './dialog.js';
import { moment } from './format.js';
import { handleKey, Preferences, toggleFrozen } from './keyboard.js';
import { clearNotices, Notices, notify } from './notices.js';
import { frozen } from './resource.js';
import { link, route } from './route.js';
import { imported, importScreen, MORE, SCREENS, TABS } from './screens.js';
import { Login, logoutError } from './screens/login.js';
import { can, firstData, followIdentity, Missing, whoami } from './session.js';
import { Failure, Heading, loaded, prose, status, symbol } from './widgets.js';

async function logOut() {
  try {
    await call('DELETE', 'session');
    // Reloading discards everything that this user was allowed to see.
    location.reload();
  } catch (error) {
    // A node that responds deletes the cookie even if it cannot end the login on the other nodes.
    if (error instanceof ApiError && error.code) [logoutError.value, loginExpired.value] = [error, true];
    else notify({ text: '', error: /** @type {Error} */ (error) });
  }
}

/**
 * @param {string} name
 * @param {string} title
 * @param {boolean} isCurrent
 */
const tab = (name, title, isCurrent) => html`<a href=${link(name)} aria-current=${isCurrent && 'page'}>${title}</a>`;

/** @param {{ screen: string }} props */
function Header({ screen }) {
  const { user, via } = whoami.value ?? {};
  const state = frozen.value
    ? status('idle', 'Frozen')
    : stale.value
      ? status('warn', 'Offline')
      : status('good', 'Live');
  return html`<header class="top">
    <div>
      <button type="button" class="skip" onClick=${focusHeading}>Skip to the content</button>
      <a class="brand" href=${link('overview')}>NodeNomad</a>
      <nav class="tabs" aria-label="Screens">
        ${TABS.map((name) =>
          name === MORE[0] ? tab(name, 'More', MORE.includes(screen)) : tab(name, SCREENS[name].title, name === screen),
        )}
      </nav>
      <div class="tools">
        ${
          can('monitor') &&
          html`<button type="button" class="quiet" title="Freeze or resume the display" onClick=${toggleFrozen}>
            ${state}</button>`
        }
        <a class="wide" href="docs">API</a>
        <button type="button" class="quiet" onClick=${() => openDialog(Preferences, {})}>Preferences</button>
        <span class="account wide">${prose(user ? `${user} on ${firstData.node}` : firstData.node)}</span>
        ${via === 'cookie' && html`<button type="button" class="quiet" onClick=${logOut}>Log out</button>`}
      </div>
    </div>
    ${
      MORE.includes(screen) &&
      html`<div class="more-screens"><nav aria-label="More screens">
        ${MORE.map((name) => tab(name, SCREENS[name].title, name === screen))}</nav></div>`
    }
  </header>`;
}

/**
 * Another node requires TLS unless it is on this machine, even if this page came through `nomad console`.
 * @param {string} address
 */
function consoleUrl(address) {
  const local = /^(127\.|\[::1\]|localhost:)/.test(address);
  return `${local ? location.protocol : 'https:'}//${address}/${location.hash}`;
}

/** @param {{ screen: string }} props */
function Banner({ screen }) {
  if (!cluster.value) return null;
  const { nowMs, nodes, local } = cluster.value;
  let text = null;
  if (frozen.value) {
    text = html`${symbol('idle')}The display is frozen as of ${moment(nowMs)}.`;
  } else if (stale.value) {
    const others = nodes.filter(({ id, http }) => id !== firstData.node && http);
    text = html`${symbol('warn')}<span class="strong">${firstData.node} is not responding.</span> This is the cluster as
      of ${moment(nowMs)}.${others.length > 0 && ' Open the console on:'}
      ${others.map(({ id, http }) => html`<a href=${consoleUrl(http)}>${id}</a>`)}`;
  } else if (local && screen !== 'overview') {
    text = html`${symbol('warn')}<span class="strong">The cluster has no quorum.</span> This is
      what ${firstData.node} and the nodes that it can reach report.`;
  }
  return text && html`<section class="banner" aria-label="Connection"><p>${text}</p></section>`;
}

/** @param {{ name: string }} props */
function Screen({ name }) {
  const [error] = useErrorBoundary();
  const { title, monitors, component } = SCREENS[name];
  const heading = html`<${Heading} title=${title} />`;
  if (error)
    return html`${heading}<div class="crash">
      <${Failure} error=${new Error(`cannot show this screen: ${error}`)} /></div>`;
  if (monitors && !can('monitor')) {
    return html`${heading}<${Missing} permission="monitor" consequence="This screen is unavailable." />
      <p class="muted">You can still <a href=${link('keys')}>browse the keys</a> that your roles allow.</p>`;
  }
  if (component) {
    if (!cluster.value) return html`${heading}${loaded({ error: pollError.value, loading: true }, () => null)}`;
    return html`<${component} cluster=${cluster.value} />`;
  }
  const found = imported.value[name];
  if (!(found instanceof Error)) return found ? html`<${found} />` : loaded({ loading: true }, () => null);
  // An automatic reload would lose the page's last data if the node is down.
  return html`${heading}<${Failure} error=${found} />
    <p class="muted">The node is not responding, or has been upgraded since you opened this page.</p>
    <div><button type="button" onClick=${() => location.reload()}>Reload the page</button></div>`;
}

const focusHeading = () => document.querySelector('h1')?.focus({ preventScroll: true });

function Console() {
  const { id } = route.value;
  const screen = Object.hasOwn(SCREENS, route.value.screen) ? route.value.screen : 'overview';
  const name = Object.hasOwn(SCREENS, `${screen}/${id}`) ? `${screen}/${id}` : screen;
  const isLoading = SCREENS[name].load !== undefined && !imported.value[name];
  const selected = route.value.query.get('name');
  const arrived = useRef(false);
  useEffect(() => {
    document.title = `${(name === screen && id) || SCREENS[name].title} · NodeNomad`;
    if (isLoading) return void importScreen(name);
    // A screen reader learns of the new screen through the focus.
    if (arrived.current) {
      closeDialog();
      scrollTo(0, 0);
      focusHeading();
    }
    arrived.current = true;
  }, [screen, id, selected, isLoading]);
  useEffect(() => {
    addEventListener('keydown', handleKey);
    const stopFollowing = followIdentity();
    return () => {
      removeEventListener('keydown', handleKey);
      stopFollowing();
      clearNotices();
      dialog.value = null;
    };
  }, []);
  const monitors = can('monitor');
  useEffect(() => (monitors ? startPolling() : undefined), [monitors]);
  return html`<${Header} screen=${screen} />
    <${Banner} screen=${screen} />
    <main class=${stale.value ? 'stale' : ''}><${Screen} key=${name} name=${name} /></main>
    <${Notices} />
    ${dialog.value}`;
}

/** When a login ends, the console is only hidden, so that the same user gets the drafts and undos back. */
const App = () =>
  html`${(!whoami.value || loginExpired.value) && html`<${Login} />`}
    ${whoami.value && !logoutError.value && html`<div hidden=${loginExpired.value}><${Console} /></div>`}`;

render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById('app')));
