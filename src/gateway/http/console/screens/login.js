// The login form. The fragment stays as it is, so the user arrives at the requested screen without a redirect.
import { html, signal, useEffect, useState } from '../vendor/preact.js';
import { post } from '../api.js';
import { adopt, checkIdentity, firstData, whoami } from '../session.js';
import { Choice, Command, Failure } from '../widgets.js';

/** Why the last logout has not reached all nodes. */
export const logoutError = signal(/** @type {Error | undefined} */ (undefined));

export function Login() {
  const [method, setMethod] = useState('Password');
  const [state, setState] = useState(
    /** @type {{ running?: boolean, error?: Error }} */ ({ error: logoutError.value }),
  );

  // After a link from another site, the browser requests the page without its cookie, although the login is valid.
  useEffect(() => void (whoami.value || checkIdentity()), []);

  /** @param {Event & { currentTarget: HTMLFormElement }} event */
  async function submit(event) {
    event.preventDefault();
    const credentials = Object.fromEntries(new FormData(event.currentTarget));
    setState({ running: true });
    try {
      const user = await post('session', credentials);
      if (logoutError.value) location.reload();
      else adopt(user);
    } catch (error) {
      setState({ error: /** @type {Error} */ (error) });
    }
  }

  const fields =
    method === 'Password'
      ? html`<label>User<input name="user" required autocomplete="username" autocapitalize="none" autofocus /></label>
          <label>Password<input name="password" type="password" required autocomplete="current-password" /></label>`
      : html`<label key="token">Token<input name="token" type="password" required autocomplete="off"
        placeholder="nnt1…" /></label>`;
  return html`<main class="login">
    <h1>Log in to NodeNomad</h1>
    <p class="muted">${whoami.value && 'Your login has ended. '}Node ${firstData.node} at ${location.host}</p>
    <form class="panel" method="post" onSubmit=${submit}>
      <${Choice} label="Credential" options=${['Password', 'Token']} value=${method} choose=${setMethod} />
      ${fields}
      ${state.error && html`<${Failure} error=${state.error} />`}
      <button class="primary" disabled=${state.running}>Log in</button>
    </form>
    <p class="muted">If you have a context for this cluster, this command opens the console without a password:</p>
    <${Command} text="nomad console" />
  </main>`;
}
