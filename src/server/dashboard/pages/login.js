// Exchanges a token for a cookie. Scripts cannot read this cookie, and the dashboard stores the token nowhere else.

import { useState } from '../vendor/hooks.js';
import { logOut, logoutFailure, needsLogin, request } from '../api.js';
import { code, failure, html } from '../parts/view.js';

export function Login() {
  const [error, setError] = useState();
  function logIn(event) {
    event.preventDefault();
    const headers = { authorization: `Bearer ${new FormData(event.target).get('token').trim()}` };
    request('POST', 'v1/login', { headers }).then(() => location.reload(), setError);
  }
  return html`<main class="login card">
    <h1>Log in to Folkmoot</h1>
    <p>This node needs a token. To create one, run this command on a host of the cluster:</p>
    <p>${code('folkmoot token create NAME --role read --bearer')}</p>
    <p class="muted">The role read sees every page. To make changes, choose the role write.</p>
    ${!window.isSecureContext && html`<p>You cannot log in over plain HTTP. Open this page with https://.</p>`}
    <form onSubmit=${logIn}>
      <label class="wide">Token<input name="token" type="password" autocomplete="off" required autofocus /></label>
      <button class="primary">Log in</button>
    </form>
    ${failure(error ?? logoutFailure.value)}
    ${needsLogin.value.endsWith('invalid-token') && html`<p>
      The token of your last login is not valid here. <button onClick=${logOut}>Forget it</button>
    </p>`}
  </main>`;
}
