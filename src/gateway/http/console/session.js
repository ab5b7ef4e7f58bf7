// The current user, and the controls that depend on that user's permissions.
import { html, signal } from './vendor/preact.js';
import { denials, get, loginExpired } from './api.js';
import { nomad } from './bytes.js';
import { notify } from './notices.js';
import { revision } from './resource.js';
import { Command, prose } from './widgets.js';

/** @typedef {'monitor' | 'operate' | 'config' | 'access'} Permission */
/**
 * @typedef {object} Whoami
 * @property {string | null} user
 * @property {string[]} roles
 * @property {Permission[]} permissions
 * @property {'cookie' | 'token' | 'certificate' | 'guest' | 'insecure'} via
 * @property {string} node
 * @property {string} cluster_id
 */

/**
 * The data that arrives with the page.
 * @type {{ node: string, whoami: Whoami | null, monitor: any }}
 */
export const firstData = JSON.parse(document.getElementById('first-data')?.textContent ?? '');

/** Null until the user has logged in. */
export const whoami = signal(firstData.whoami);

const IDENTITY_MS = 5000;

/**
 * Makes the page that of `user`.
 * @param {Whoami} user
 */
export function adopt(user) {
  const before = whoami.peek();
  // Reloading discards everything that the previous user was allowed to see.
  if (before && before.user !== user.user) return location.reload();
  const isSame =
    JSON.stringify([before?.roles, before?.permissions]) === JSON.stringify([user.roles, user.permissions]);
  if (isSame && !loginExpired.peek()) return;
  whoami.value = user;
  loginExpired.value = false;
  revision.value++;
}

/** Asks who the user is now. The cookie is shared with other tabs, and roles can change at any time. */
export const checkIdentity = () => get('whoami').then(adopt, () => {});

/** Follows the user's identity and permissions until the returned function is called. */
export function followIdentity() {
  const controller = new AbortController();
  const timer = setInterval(() => document.hidden || loginExpired.peek() || checkIdentity(), IDENTITY_MS);
  const unsubscribe = denials.subscribe((count) => void (count && checkIdentity()));
  addEventListener('focus', checkIdentity, { signal: controller.signal });
  return () => {
    controller.abort();
    clearInterval(timer);
    unsubscribe();
  };
}

/** The least powerful built-in role that has each permission. */
const ROLES = { monitor: 'monitor', operate: 'operator', config: 'operator', access: 'admin' };

/** @param {Permission} permission */
export const can = (permission) => whoami.value?.permissions.includes(permission) ?? false;

/** @param {Permission | 'write'} permission */
export const denial = (permission) =>
  `User ${whoami.value?.user} lacks the ${permission} permission. A user with the access permission can grant it.`;

/**
 * Explains a missing permission, and gives the command that grants it.
 * @param {{ permission: Permission, consequence: string }} props
 */
export function Missing({ permission, consequence }) {
  if (can(permission)) return null;
  return html`<div class="panel missing">
    <p><span class="strong">${consequence}</span> ${prose(denial(permission))}</p>
    <${Command} text=${nomad('user grant', [whoami.value?.user ?? '', ROLES[permission]])} />
  </div>`;
}

/**
 * @typedef {{ run: () => unknown, subject?: import('./widgets.js').Children, kind?: string,
 *   children: import('./widgets.js').Children }} Control `subject` completes the label for screen readers.
 */

/**
 * A button that is disabled if there is a `reason`. It stays focusable, so that it can give the reason.
 * @param {Control & { reason?: string }} props
 */
export function Refusable({ reason, run, subject, kind, children }) {
  const press = () => (reason ? notify({ text: reason }) : run());
  return html`<button type="button" class=${kind} aria-disabled=${reason && 'true'} title=${reason} onClick=${press}>
    ${children}${subject && html`<span class="unseen"> ${subject}</span>`}
  </button>`;
}

/**
 * A button that is disabled without a permission.
 * @param {Control & { needs: Permission }} props
 */
export const Guarded = ({ needs, ...control }) =>
  html`<${Refusable} ...${control} reason=${can(needs) ? undefined : denial(needs)} />`;
