// The dialogs that change users, roles and tokens.
import { html, useState } from '../vendor/preact.js';
import { select, useForce } from '../actions.js';
import { call, post } from '../api.js';
import { nomad } from '../bytes.js';
import { closeDialog, Dialog, openDialog, report } from '../dialog.js';
import { undoBy } from '../notices.js';
import { checkIdentity } from '../session.js';
import { Command, facts, nameField, prose, typed } from '../widgets.js';
import { requestDialog } from './request-dialog.js';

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
  const line = (verb, names) => (names.length ? [nomad(`user ${verb}`, [name, ...names])] : []);
  const [path, options] = user
    ? [`${pathOf('users', name)}/roles`, { json: { grant, revoke, if_roles: before }, query: { stop_work: stopWork } }]
    : ['users', { json: { name, roles: chosen } }];
  async function changeRoles() {
    const { undo } = await call('POST', path, options);
    await checkIdentity();
    return { text: `Changed the roles of ${name}.`, undo: undoBy(undo, `Restored the roles of ${name}.`) };
  }
  return requestDialog(['POST', path, options], {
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
    effects: (result) => [
      report(result),
      facts([
        ['Rules gained', list(rulesOnlyIn(chosen, before))],
        ['Rules lost', user && list(rulesOnlyIn(before, chosen))],
      ]),
    ],
    command: user
      ? [...line('grant', grant), ...line('revoke', revoke)].join(' && ')
      : nomad(
          'user add',
          [name],
          chosen.map((role) => `--role=${role}`),
        ),
    verb: user ? 'Save' : 'Add user',
    incomplete: user ? !grant.length && !revoke.length && 'Choose other roles.' : !name,
    ...(user ? { run: changeRoles } : { done: () => `Added user ${name}.` }),
  });
}

/** @param {{ name: string }} props */
export function RemoveUserDialog({ name }) {
  const [stop_work, fields] = useForce(STOP_WORK);
  return requestDialog(['DELETE', pathOf('users', name), { query: { stop_work } }], {
    title: html`Remove user ${prose(name)}`,
    fields,
    command: nomad('user rm', [name]),
    verb: 'Remove',
    danger: true,
    done: () => `Removed user ${name}.`,
  });
}

export function RoleDialog() {
  const [name, setName] = useState('');
  const [text, setText] = useState('');
  const rules = text
    .split('\n')
    .map((rule) => rule.trim())
    .filter(Boolean);
  return requestDialog(['POST', 'roles', { json: { name, rules } }], {
    title: 'Add a role',
    fields: html`${nameField(name, setName)}
      <label>Rules, one per line<textarea rows="4" placeholder=${'read:shop/\nwrite:shop/orders/\nmonitor'}
        value=${text} onInput=${typed(setText)} /></label>`,
    command: nomad('role add', [name, ...rules]),
    verb: 'Add role',
    incomplete: !name || !rules.length,
    done: () => `Added role ${name}.`,
  });
}

/** @param {string} name */
export async function removeRole(name) {
  const removed = await call('DELETE', pathOf('roles', name), { query: { undo: true } });
  return { text: `Removed role ${name}.`, undo: undoBy(removed?.undo, `Restored role ${name}.`) };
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
  const json = { kind: 'user', user, ttl_ms: Number(days) * DAY_MS };
  return requestDialog(['POST', 'tokens', { json }], {
    title: 'Create a token',
    fields: html`<div class="fields">
      ${select(
        'User',
        users.map(({ name }) => name),
        user,
        setUser,
      )}
      <label>Valid for (days)<input type="number" min="1" required value=${days}
        onInput=${typed(setDays)} /></label>
    </div>`,
    command: nomad('user token', [user], ['--ttl', `${days}d`]),
    verb: 'Create token',
    incomplete: !days,
    async run() {
      openDialog(SecretDialog, { user, token: (await post('tokens', json)).token });
      return null;
    },
  });
}

/** @param {{ token: Token }} props */
export const RevokeDialog = ({ token: { id, user } }) =>
  requestDialog(['DELETE', pathOf('tokens', id)], {
    title: html`Revoke token ${prose(id)}`,
    fields: html`<p>${
      user ? 'Programs and logins that use this token lose access at once.' : 'Nodes that have joined with it stay.'
    }</p>`,
    command: nomad('token revoke', [id]),
    verb: 'Revoke',
    danger: true,
    done: () => `Revoked token ${id}.`,
  });
