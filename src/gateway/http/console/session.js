// The current user, and the controls that depend on that user's permissions.
import { html, signal } from './vendor/preact.js';
import { quote } from './bytes.js';
import { notify } from './notices.js';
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
    <${Command} text="nomad user grant ${quote(whoami.value?.user ?? '')} ${ROLES[permission]}" />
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
