// The login. The browser keeps the session in a cookie that scripts cannot read.

import { logIn } from "./api.js";
import { useAction } from "./live.js";
import { Failure, Message } from "./widgets.js";
import { html, useEffect, useRef } from "./vendor/preact.js";

/** @param hasEnded whether an earlier login has expired or was revoked. */
export function Login({ isOpen, hasEnded, onDone }) {
  const first = useRef();
  useEffect(() => first.current?.focus(), []);
  const { run, error, isBusy } = useAction();
  const submit = (event) => {
    event.preventDefault();
    const { user, password } = event.target.elements;
    run(() => logIn(user.value.trim(), password.value).then(onDone));
  };
  // Browsers send Sec-Fetch-Site only from secure pages, and the node ignores a cookie without it.
  if (!isSecureContext) return html`<h1>Log in</h1><${Message}>A login needs https, or a node at localhost.</${Message}>`;
  return html`
    <form class="fields login" onSubmit=${submit}>
      <h1>Log in</h1>
      ${hasEnded && html`<${Message} kind="warning">Your login has ended.</${Message}>`}
      <label>User <input ref=${first} name="user" required autocomplete="username" autocapitalize="none" spellcheck=${false} /></label>
      <label>Password <input name="password" type="password" required autocomplete="current-password" /></label>
      <${Failure} error=${error && { message: error.status === 401 ? "The user or the password is wrong." : error.message }} />
      <button class="primary" disabled=${isBusy}>Log in</button>
      ${isOpen && html`<p class="note">To create the first user, run this with a node's control socket: <code>raftkv user add NAME --role admin</code></p>`}
    </form>
  `;
}
