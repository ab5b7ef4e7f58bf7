// The dialogs that change users, roles and tokens. Each dry run reads the current state and shows the difference.
import { html, useState } from '../vendor/preact.js';
import { select, useForce } from '../actions.js';
import { ApiError, call, get, post } from '../api.js';
import { quote } from '../bytes.js';
import { actionDialog, closeDialog, Dialog, openDialog } from '../dialog.js';
import { plural } from '../format.js';
import { Command, facts, nameField, prose, time, typed } from '../widgets.js';

/** @typedef {{ name: string, roles: string[], credentials: number }} User */
/** @typedef {{ name: string, rules: string[], built_in: boolean }} Role */
/**
 * @typedef {object} Token
 * @property {string} id
 * @property {string} kind
 * @property {string | null} user
 * @property {number} created_at_ms
 * @property {number | null} expires_at_ms
 */

const DAY_MS = 86_400_000;
const STOP_WORK = "Proceed even if this stops the user's views or backups";

/**
 * @param {string} collection
 * @param {string} name
 */
const pathOf = (collection, name) => `${collection}/${encodeURIComponent(name)}`;

/** @type {(all: string[], others: string[]) => string[]} */
const without = (all, others) => all.filter((one) => !others.includes(one));

/** @param {string[]} names */
export const list = (names) => (names.length ? prose(names.join(', ')) : 'None');

/**
 * @param {string} collection
 * @param {string} name
 * @param {AbortSignal} signal
 */
async function assertUnused(collection, name, signal) {
  /** @type {{ name: string }[]} */
  const all = (await get(collection, {}, signal))[collection];
  if (all.some((one) => one.name === name)) throw new ApiError(0, { error: `the name ${name} is taken` });
  return true;
}

/**
 * Changes the roles of a user who still has the roles `before`. The undo has the same condition.
 * @param {string} name
 * @param {string[]} before
 * @param {string[]} after
 * @param {boolean} [stop_work]
 * @returns {Promise<import('../notices.js').Outcome>}
 */
async function changeRoles(name, before, after, stop_work) {
  /** @type {User} */
  const { roles } = await get(pathOf('users', name));
  if (without(roles, before).length || without(before, roles).length) {
    throw new ApiError(0, { error: `the roles of ${name} have changed in the meantime; nothing was changed` });
  }
  const json = { grant: without(after, before), revoke: without(before, after) };
  await call('POST', `${pathOf('users', name)}/roles`, { json, query: { stop_work: stop_work || null } });
  const undo = async () => ({ ...(await changeRoles(name, after, before)), undo: undefined });
  return { text: `Changed the roles of ${name}.`, undo };
}

/**
 * Adds a user, or changes the roles of `user`.
 * @param {{ user?: User, roles: Role[] }} props
 */
export function UserDialog({ user, roles }) {
  const [name, setName] = useState(user?.name ?? '');
  const before = user?.roles ?? [];
  const [chosen, setChosen] = useState(before);
  const [stopWork, stopField] = useForce(STOP_WORK);
  const toggle = (/** @type {string} */ role) =>
    setChosen(chosen.includes(role) ? chosen.filter((one) => one !== role) : [...chosen, role]);
  const [grant, revoke] = [without(chosen, before), without(before, chosen)];
  /** @type {(held: string[], other: string[]) => string[]} */
  const rulesOnlyIn = (held, other) => {
    const rules = (/** @type {string[]} */ names) =>
      roles.filter((role) => names.includes(role.name)).flatMap((role) => role.rules);
    return [...new Set(rules(held))].filter((rule) => !rules(other).includes(rule));
  };
  /** @type {(verb: string, names: string[]) => string[]} */
  const line = (verb, names) =>
    names.length ? [['nomad user', verb, quote(name), ...names.map(quote)].join(' ')] : [];
  return actionDialog({
    title: user ? html`Roles of ${prose(name)}` : 'Add a user',
    fields: html`${!user && nameField(name, setName)}
      <div class="checks" role="group" aria-label="Roles">
        ${roles.map(
          (role) => html`<label class="inline">
          <input type="checkbox" checked=${chosen.includes(role.name)} onChange=${() => toggle(role.name)} />
            ${prose(role.name)}
        </label>`,
        )}
      </div>
      ${revoke.length > 0 && stopField}`,
    inputs: [name],
    dryRun: (signal) => (user ? get(pathOf('users', name), {}, signal) : assertUnused('users', name, signal)),
    effects: () =>
      facts([
        ['Rules gained', list(rulesOnlyIn(chosen, before))],
        ['Rules lost', user && list(rulesOnlyIn(before, chosen))],
      ]),
    command: user
      ? [...line('grant', grant), ...line('revoke', revoke)].join(' && ') || 'nomad user ls'
      : `nomad user add ${quote(name || 'NAME')}${chosen.map((role) => ` --role ${quote(role)}`).join('')}`,
    verb: user ? 'Save' : 'Add user',
    incomplete: user ? !grant.length && !revoke.length : !name,
    async run() {
      if (user) return changeRoles(name, before, chosen, stopWork);
      await post('users', { name, roles: chosen });
      return { text: `Added user ${name}.` };
    },
  });
}

/** @param {{ name: string }} props */
export function RemoveUserDialog({ name }) {
  const [stopWork, fields] = useForce(STOP_WORK);
  const query = { stop_work: stopWork || null };
  return actionDialog({
    title: html`Remove user ${prose(name)}`,
    fields,
    dryRun: (signal) => /** @type {Promise<User>} */ (get(pathOf('users', name), {}, signal)),
    effects: ({ credentials }) =>
      html`<p>This removes the user, and revokes ${plural(credentials, 'credential')}. It cannot be undone.</p>`,
    command: `nomad user rm ${quote(name)}`,
    verb: 'Remove',
    danger: true,
    run: () => call('DELETE', pathOf('users', name), { query }).then(() => ({ text: `Removed user ${name}.` })),
  });
}

export function RoleDialog() {
  const [name, setName] = useState('');
  const [text, setText] = useState('');
  const rules = text
    .split('\n')
    .map((rule) => rule.trim())
    .filter(Boolean);
  return actionDialog({
    title: 'Add a role',
    fields: html`${nameField(name, setName)}
      <label>Rules, one per line<textarea rows="4" placeholder=${'read:shop/\nwrite:shop/orders/\nmonitor'}
        value=${text} onInput=${typed(setText)} /></label>`,
    inputs: [name],
    dryRun: (signal) => assertUnused('roles', name, signal),
    effects: () =>
      html`<p>This adds a role with ${plural(rules.length, 'rule')}. No user has it until you grant it.</p>`,
    command: ['nomad role add', quote(name || 'NAME'), ...rules.map(quote)].join(' '),
    verb: 'Add role',
    incomplete: !name || !rules.length,
    run: () => post('roles', { name, rules }).then(() => ({ text: `Added role ${name}.` })),
  });
}

/**
 * The cluster refuses to remove a role that is in use, so adding it again restores everything.
 * @param {string} name
 */
export async function removeRole(name) {
  const { rules, requests_per_s } = await get(pathOf('roles', name));
  await call('DELETE', pathOf('roles', name));
  const undo = () =>
    post('roles', { name, rules, requests_per_s: requests_per_s ?? undefined }).then(() => ({
      text: `Restored role ${name}.`,
    }));
  return { text: `Removed role ${name}.`, undo };
}

/** @param {{ user: string, token: string }} props */
const SecretDialog = ({ user, token }) =>
  html`<${Dialog} title=${html`Token of ${prose(user)}`}>
    <div class="stack">
      <p>Copy the token now. The cluster stores only its hash, and cannot show it again.</p>
      <${Command} text=${token} label="token" />
      <footer><button type="button" onClick=${closeDialog}>Close</button></footer>
    </div>
  <//>`;

/** @param {{ users: User[] }} props */
export function TokenDialog({ users }) {
  const [user, setUser] = useState(users[0]?.name ?? '');
  const [days, setDays] = useState('30');
  const ttl_ms = Number(days) * DAY_MS;
  return actionDialog({
    title: 'Create a token',
    fields: html`<div class="fields">
      ${select(
        'User',
        users.map(({ name }) => name),
        user,
        setUser,
      )}
      <label>Valid for (days)<input type="number" min="1" max="36500" required value=${days}
        onInput=${typed(setDays)} /></label>
    </div>`,
    inputs: [user],
    dryRun: (signal) => /** @type {Promise<User>} */ (get(pathOf('users', user), {}, signal)),
    effects: ({ roles }) =>
      facts([
        ['Has the roles', list(roles)],
        ['Expires', time(Date.now() + ttl_ms)],
      ]),
    command: `nomad user token ${quote(user)} --ttl ${days}d`,
    verb: 'Create token',
    async run() {
      openDialog(SecretDialog, { user, token: (await post('tokens', { kind: 'user', user, ttl_ms })).token });
      return null;
    },
  });
}

/** @param {{ token: Token }} props */
export const RevokeDialog = ({ token: { id, kind, user } }) =>
  actionDialog({
    title: html`Revoke token ${prose(id)}`,
    dryRun: (signal) => get('tokens', { kind }, signal),
    effects: (/** @type {{ tokens: Token[] }} */ { tokens }) => {
      if (!user) return html`<p>No more nodes can join with this token. Nodes that have joined stay.</p>`;
      const others = tokens.filter((token) => token.user === user && token.id !== id).length;
      return html`<p>Programs and logins that use this token lose access at
        once. ${prose(user)} keeps ${plural(others, 'other token')}.</p>`;
    },
    command: `nomad ${user ? 'cert' : 'token'} revoke ${quote(id)}`,
    verb: 'Revoke',
    danger: true,
    run: () => call('DELETE', pathOf('tokens', id)).then(() => ({ text: `Revoked token ${id}.` })),
  });
