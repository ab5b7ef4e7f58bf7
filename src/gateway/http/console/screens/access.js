// The Access screen: who is allowed to do what, and who did what.
import { html, useState } from '../vendor/preact.js';
import { get } from '../api.js';
import { toBase64, unescape } from '../bytes.js';
import { openDialog } from '../dialog.js';
import { capital, count, NONE } from '../format.js';
import { perform } from '../notices.js';
import { useResource } from '../resource.js';
import { can, Missing, whoami } from '../session.js';
import {
  facts,
  Filter,
  Heading,
  loaded,
  matches,
  Panel,
  prose,
  status,
  symbol,
  table,
  time,
  typed,
} from '../widgets.js';
import {
  list,
  RemoveUserDialog,
  removeRole,
  RevokeDialog,
  RoleDialog,
  TokenDialog,
  UserDialog,
} from './access-dialogs.js';

/** @typedef {import('./access-dialogs.js').User} User */
/** @typedef {import('./access-dialogs.js').Role} Role */
/** @typedef {import('./access-dialogs.js').Token} Token */
/**
 * @typedef {object} AuditEntry
 * @property {number} at_ms
 * @property {string} node
 * @property {string} who
 * @property {string} what
 * @property {string | null} address
 * @property {string | null} result
 * @property {number | null} times
 */

const VERBS = ['read', 'write', 'monitor', 'operate', 'config', 'access'];
const AUDIT_ENTRIES = 500;
const REFRESH_MS = 5000;
/** @type {Record<string, import('../widgets.js').Level>} */
const RESULTS = { done: 'good', forbidden: 'bad', refused: 'warn', failed: 'warn', unknown: 'warn' };

/**
 * @param {string} label
 * @param {() => unknown} run
 * @param {string} [subject]
 */
const button = (label, run, subject) =>
  html`<button type="button" class="quiet" onClick=${run}>
    ${label}${subject && html`<span class="unseen"> ${prose(subject)}</span>`}</button>`;

function WhoCan() {
  const [verb, setVerb] = useState('write');
  const [text, setText] = useState('');
  const key = unescape(text);
  const onKeys = verb === 'read' || verb === 'write';
  const query = { verb, key_b64: onKeys && key?.length ? toBase64(key) : null };
  /** @type {import('../resource.js').Resource<{ users: { name: string, because: string }[] } | null>} */
  const answer = useResource(
    async (signal) => (onKeys && !query.key_b64 ? null : get('access/who', query, signal)),
    [query],
  );
  return html`<${Panel} title="Who is allowed to…">
    <div class="question padded">
      <select aria-label="Permission" value=${verb} onChange=${typed(setVerb)}>
        ${VERBS.map((one) => html`<option>${one}</option>`)}</select>
      ${
        onKeys &&
        html`<input class="mono" aria-label="Key" placeholder="Enter a key" aria-invalid=${!key}
          autocapitalize="none" spellcheck=${false}
        value=${text} onInput=${typed(setText)} />`
      }
    </div>
    ${loaded(
      answer,
      (data) =>
        data &&
        table({
          label: 'Users with the permission',
          rows: data.users,
          empty: 'No user has this permission.',
          columns: [
            ['User', ({ name }) => prose(name), 'clip strong'],
            ['Reason', ({ because }) => prose(because), 'wrap'],
          ],
        }),
    )}
  <//>`;
}

function Audit() {
  const [filter, setFilter] = useState('');
  /** @type {import('../resource.js').Resource<{ entries: AuditEntry[], missing: { node: string }[] }>} */
  const audit = useResource((signal) => get('audit', { limit: AUDIT_ENTRIES }, signal), [], REFRESH_MS);
  /** @param {AuditEntry} entry */
  const result = ({ result }) => (result ? status(RESULTS[result] ?? 'idle', prose(capital(result))) : NONE);
  return html`<${Panel} title="Audit log"
    note=${audit.data?.entries.length === AUDIT_ENTRIES && `the latest ${AUDIT_ENTRIES} entries`}
    tools=${html`<${Filter} label="Filter" value=${filter} set=${setFilter} />`}>
    ${loaded(audit, ({ entries, missing }) => [
      missing.length > 0 &&
        html`<p class="padded">${symbol('warn')}The entries of ${list(missing.map(({ node }) => node))} are
          missing.</p>`,
      table({
        label: 'Audit log',
        rows: entries.filter(({ who, what, result, node, address }) =>
          matches(filter, [who, what, result, node, address]),
        ),
        first: 15,
        empty: 'No entry matches.',
        columns: [
          ['Time', ({ at_ms }) => time(at_ms), 'muted narrowest'],
          ['Who', ({ who }) => prose(who.replace(/^client /, '')), 'clip'],
          [
            'What',
            (entry) => html`${prose(entry.what)}${
              (entry.times ?? 0) > 1 && html` <span class="muted">(${count(entry.times)} times)</span>`
            }
            <span class="narrow-only">${result(entry)}</span>`,
            'wrap',
          ],
          ['Result', result, 'wide clip'],
          ['Node', ({ node }) => node, 'wide'],
          ['From', ({ address }) => prose(address ?? NONE), 'wider clip muted'],
        ],
      }),
    ])}
  <//>`;
}

function Directory() {
  /** @type {import('../resource.js').Resource<{ enforced: boolean, users: User[] }>} */
  const users = useResource((signal) => get('users', {}, signal), [], REFRESH_MS);
  /** @type {import('../resource.js').Resource<Role[]>} */
  const roles = useResource(async (signal) => (await get('roles', {}, signal)).roles, [], REFRESH_MS);
  /** @type {import('../resource.js').Resource<Token[]>} */
  const tokens = useResource(async (signal) => (await get('tokens', {}, signal)).tokens, [], REFRESH_MS);
  const edit = (/** @type {User | undefined} */ user) => openDialog(UserDialog, { user, roles: roles.data ?? [] });
  return html`${
    users.data?.enforced === false && html`<p>${symbol('warn')}This cluster does not enforce permissions.</p>`
  }
    <div class="columns even">
      <${Panel} title="Users" tools=${button('Add user', () => edit(undefined))}>
        ${loaded(users, (data) =>
          table({
            label: 'Users',
            rows: data.users,
            id: (user) => user.name,
            first: 10,
            empty: 'There are no users.',
            columns: [
              ['Name', ({ name }) => prose(name), 'clip strong'],
              ['Roles', (user) => list(user.roles), 'wrap'],
              ['Credentials', ({ credentials }) => count(credentials), 'number wide'],
              [
                '',
                (user) => [
                  button('Roles', () => edit(user), `of ${user.name}`),
                  button('Remove', () => openDialog(RemoveUserDialog, { name: user.name }), `user ${user.name}`),
                ],
                'actions',
              ],
            ],
          }),
        )}
      <//>
      <${Panel} title="Roles" tools=${button('Add role', () => openDialog(RoleDialog, {}))}>
        ${loaded(roles, (rows) =>
          table({
            label: 'Roles',
            rows: rows.toSorted((a, b) => Number(a.built_in) - Number(b.built_in)),
            id: (role) => role.name,
            first: 10,
            empty: 'There are no roles.',
            columns: [
              ['Name', ({ name }) => prose(name), 'clip strong'],
              ['Rules', ({ rules }) => html`<span class="mono">${prose(rules.join(' '))}</span>`, 'wrap'],
              [
                '',
                ({ name, built_in }) =>
                  built_in
                    ? html`<span class="muted small aside">built in</span>`
                    : button('Remove', () => perform(() => removeRole(name)), `role ${name}`),
                'actions',
              ],
            ],
          }),
        )}
      <//>
    </div>
    <${Panel} title="Tokens"
      tools=${button('Create token', () => openDialog(TokenDialog, { users: users.data?.users ?? [] }))}>
      ${loaded(tokens, (rows) =>
        table({
          label: 'Tokens',
          rows,
          id: (token) => token.id,
          first: 10,
          empty: 'There are no tokens.',
          columns: [
            ['ID', ({ id }) => html`<span class="mono">${prose(id)}</span>`, 'clip'],
            ['For', ({ user }) => (user ? prose(user) : html`<span class="muted">joining nodes</span>`), 'clip'],
            ['Created', (token) => time(token.created_at_ms), 'wide'],
            ['Expires', (token) => (token.expires_at_ms ? time(token.expires_at_ms) : 'Never'), 'wide'],
            ['', (token) => button('Revoke', () => openDialog(RevokeDialog, { token }), token.id), 'actions'],
          ],
        }),
      )}
    <//>`;
}

export function Access() {
  const { user, roles = [], permissions = [], via } = whoami.value ?? {};
  if (via === 'insecure') {
    return html`<${Heading} title="Access"
      note="This cluster runs with --insecure. It has no users, and every client can do everything." />`;
  }
  if (!can('access')) {
    return html`<${Heading} title="Access" />
      <div class="panel summary">
        ${facts([
          ['You are', prose(user ?? '')],
          ['Your roles', list(roles)],
          ['Your cluster permissions', list(permissions)],
        ])}
      </div>
      <${Missing} permission="access" consequence="Users, roles and the audit log are hidden." />`;
  }
  return html`<${Heading} title="Access" note="Who is allowed to do what, and who did what." />
    <${WhoCan} /><${Directory} /><${Audit} />`;
}
