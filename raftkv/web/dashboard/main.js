// The frame of the dashboard: navigation, the user, the connection to the node, and keyboard shortcuts.

import { Accounts } from "./accounts.js";
import { DEFAULT_NAMESPACE, linkTo, place, VISITED } from "./address.js";
import { logOut, overdue, readAccounts, readSession } from "./api.js";
import { Cluster, dashboardOf, withSample } from "./cluster.js";
import { duration } from "./format.js";
import { Keys } from "./keys.js";
import { Leases } from "./leases.js";
import { useAction, useRepeated } from "./live.js";
import { Locks } from "./locks.js";
import { Login } from "./login.js";
import { rightsOf } from "./rights.js";
import { Watches } from "./watches.js";
import { Dialog, Failure, hasDraft, mayDiscard, Message, Text } from "./widgets.js";
import { html, render, useEffect, useRef, useState } from "./vendor/preact.js";

/** A view is offered to users with any of the rights in `needs`; without `needs`, to all that have logged in. */
const VIEWS = [
  { name: "cluster", title: "Cluster", View: Cluster, needs: ["monitor"] },
  { name: "keys", title: "Keys", View: Keys, needs: ["read"] },
  { name: "locks", title: "Locks", View: Locks, needs: ["lock"] },
  { name: "leases", title: "Leases", View: Leases, needs: ["write", "lock"] },
  { name: "watches", title: "Watches", View: Watches, needs: ["read"] },
  { name: "accounts", title: "Accounts", View: Accounts },
];

const STALE_MS = 3000; // if the last state of the node is newer, some other request has no response

const SHORTCUTS = [
  ["1 to 6", "open a view"],
  ["/", "search"],
  ["Enter or ↓", "go from the search to its results"],
  ["n", "new key, user, role, …"],
  ["e", "edit the selected key"],
  ["r", "read the keys again"],
  ["↑ ↓ ← →", "move in the tree of keys"],
  ["Esc", "close a dialog"],
  ["?", "show this list"],
];

function press(event, showHelp) {
  if (localStorage.shortcuts === "off") return;
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, select") || document.querySelector("dialog")) return;
  const view = document.querySelectorAll("header nav a")[event.key - 1];
  const button = { "/": "search", n: "new", e: "edit", r: "refresh" }[event.key];
  if (view) view.click();
  else if (event.key === "?") showHelp();
  else if (button) {
    const found = document.getElementById(button);
    if (button === "search") found?.focus();
    else found?.click();
  } else return;
  event.preventDefault();
}

function Shortcuts({ onClose }) {
  return html`
    <${Dialog} title="Keyboard shortcuts" onClose=${onClose}>
      <dl class="shortcuts">${SHORTCUTS.map(([keys, effect]) => html`<div><dt><kbd>${keys}</kbd></dt><dd>${effect}</dd></div>`)}</dl>
      <label class="option">
        <input
          type="checkbox"
          checked=${localStorage.shortcuts !== "off"}
          onChange=${({ target }) => (localStorage.shortcuts = target.checked ? "on" : "off")}
        />${" "}
        Use single keys as shortcuts
      </label>
      <form method="dialog" class="actions"><button autofocus>Close</button></form>
    </${Dialog}>
  `;
}

/** Say that the node does not answer, how old everything on the page is, and where else to look. */
function Lost({ state, at, isOverdue }) {
  const [now, setNow] = useState(Date.now());
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), 1000);
    return () => clearInterval(timer);
  }, []);
  const others = state?.cluster.members.filter((member) => member.id !== state.status.node_id && member.http_addr) ?? [];
  return html`
    <${Message}>
      <strong>${state ? state.status.node_id : "The node"} does not answer${isOverdue && " in time"}.</strong>
      ${at && now - at > STALE_MS ? ` This page shows its state of ${duration((now - at) / 1000)} ago, and tries again.` : " This page may be out of date, and tries again."}
      ${others.length > 0 && html` Or continue at ${others.map((member) => html` <a href=${dashboardOf(member)}>${member.id}</a>`)}`}
    </${Message}>
  `;
}

/** A choice among the namespaces of the user, if there are others than the default one. */
function NamespaceChoice({ granted, isAdmin, view, namespace }) {
  const all = useRepeated(async () => (isAdmin ? readAccounts("namespace") : []), 5, [isAdmin]).data ?? [];
  const names = [...new Set([namespace, ...granted, ...all.map(({ name }) => name)])].sort();
  const choose = ({ target }) => (location.hash = linkTo(view, view === "accounts" ? place().item : undefined, target.value, place().filters));
  return (
    names.some((name) => name !== DEFAULT_NAMESPACE) &&
    html`
      <select aria-label="Namespace" title="Namespace" value=${namespace} onChange=${choose}>
        ${names.map((name) => html`<option key=${name}>${name}</option>`)}
      </select>
    `
  );
}

/** Let the browser ask before it closes or reloads a page with unsaved input. */
const unloading = (event) => hasDraft() && event.preventDefault();

const LoggedOut = () => html`
  <main>
    <h1>You are logged out</h1>
    <${Message} kind="warning">This browser has deleted the token of the login, but the cluster has not confirmed its revocation. It may be listed under Tokens until it expires.</${Message}>
    <a href=${location.pathname}>Log in</a>
  </main>
`;

/** A new page keeps nothing that the previous user has read. */
async function leave() {
  if (!(await mayDiscard())) return;
  const isRevoked = await logOut();
  removeEventListener("beforeunload", unloading);
  if (isRevoked) location.replace(location.pathname);
  else render(html`<${LoggedOut} />`, document.getElementById("app"));
}

/** The same user continues with the page, whose refused reads are repeated as if it had been hidden. */
function LoginAgain({ user }) {
  const discard = () => (removeEventListener("beforeunload", unloading), location.reload());
  const done = (name) => (name === user ? document.dispatchEvent(new Event("visibilitychange")) : discard());
  return html`
    <${Dialog} title="Your login has ended" mayClose=${mayDiscard} onClose=${discard}>
      <p>Log in as <${Text} value=${user} /> to keep your unsaved changes.</p>
      <${Login} onDone=${done} />
    </${Dialog}>
  `;
}

function App() {
  const [{ view, namespace, item, isFolder }, setPlace] = useState(place);
  const [isHelpOpen, setHelpOpen] = useState(false);
  const samples = useRef([]);
  const grants = useRef();
  const { data, at, error } = useRepeated(readSession, 2, []);
  const [isOverdue, setOverdue] = useState(false);
  overdue.onChange = () => setOverdue(overdue.requests.size > 0);
  const logout = useAction();
  // Unsaved input outlasts its login: the view stays, below a dialog for the next one.
  const session = useRef();
  const hasNoLogin = error?.status === 401;
  const isInterrupted = session.current?.self.how === "cookie" && hasDraft() && (hasNoLogin || data.self.user !== session.current.self.user);
  if (!isInterrupted) session.current = hasNoLogin ? undefined : data;
  const needsLogin = hasNoLogin && !isInterrupted;
  const { self, granted, state } = session.current ?? {};
  const rights = self && rightsOf(self, namespace);
  const isAnonymous = self?.how === "anonymous";
  const showsLogin = needsLogin || (isAnonymous && view === "login");
  const offered = self ? VIEWS.filter(({ needs }) => needs?.some(rights.has) ?? !isAnonymous) : [];
  const shown = showsLogin ? undefined : (offered.find(({ name }) => name === view) ?? offered[0]);
  const isRefused = self && !showsLogin && view !== shown?.name && VIEWS.some(({ name }) => name === view);
  const isLost = error ? !error.status : isOverdue;
  const isOld = Boolean(error) || isOverdue;
  if (state && samples.current.at(-1)?.at !== at) samples.current = withSample(samples.current, state, at);
  useEffect(() => {
    const show = () => (VISITED.set("isShown", true), setPlace(place()));
    const moved = async ({ oldURL, newURL }) => {
      if (hasDraft()) {
        history.replaceState(history.state, "", oldURL); // requests take their namespace from the address
        const leaves = await mayDiscard();
        if (leaves || VISITED.get("isShown")) history.replaceState(history.state, "", newURL);
        if (!leaves && VISITED.get("isShown")) history.pushState(null, "", oldURL); // the next Back has the same target
      }
      show();
    };
    const pressed = (event) => press(event, () => setHelpOpen(true));
    show();
    addEventListener("hashchange", moved);
    addEventListener("filterchange", show);
    addEventListener("keydown", pressed);
    addEventListener("beforeunload", unloading);
  }, []);
  useEffect(() => {
    document.title = [shown?.title, state?.status.node_id ?? "raftkv"].filter(Boolean).join(" – ");
    // An item belongs to its namespace, so its link is refused instead.
    if (namespace === DEFAULT_NAMESPACE && !item && granted?.length && !granted.includes(namespace)) location.replace(linkTo(view, undefined, granted[0], place().filters));
  });
  // A view whose `key` has changed keeps nothing that it has read. New grants wait for the end of an edit.
  if (!hasDraft()) grants.current = self?.grants;
  const key = JSON.stringify([shown?.name, namespace, self?.user, grants.current]);
  return html`
    <a class="skip" href="#main" onClick=${(event) => (event.preventDefault(), document.getElementById("main").focus())}>Skip to the content</a>
    <header>
      <a class="brand" href=${linkTo("")}><img src="dashboard/icon.svg" alt="" width="24" height="24" /> raftkv</a>
      <nav aria-label="Views">
        ${offered.map((one) => html`<a href=${linkTo(one.name)} aria-current=${one === shown ? "page" : undefined}>${one.title}</a>`)}
      </nav>
      <p class="where">
        ${shown && html`<${NamespaceChoice} granted=${granted} isAdmin=${rights.has("admin")} view=${shown.name} namespace=${namespace} />`}
        ${state && html`<span class="state ${isOld ? "bad" : "good"}">${state.status.node_id}</span>`}
        ${shown && (isAnonymous ? html`<a href=${linkTo("login")}>Log in</a>` : html`<span class="badge">${self.user}</span>`)}
        ${self?.how === "cookie" && html`<button type="button" class="quiet" disabled=${logout.isBusy} onClick=${() => logout.run(leave)}>Log out</button>`}
        <button type="button" class="quiet help" aria-label="Keyboard shortcuts" onClick=${() => setHelpOpen(true)}>?</button>
      </p>
    </header>
    <main id="main" tabindex="-1" class=${isOld && !needsLogin ? "old" : ""}>
      ${logout.error && self?.how === "cookie" && html`<${Message}><strong>You are still logged in.</strong> Log out has failed: ${logout.error.message}</${Message}>`}
      ${isLost ? html`<${Lost} state=${state} at=${at} isOverdue=${!error} />` : !hasNoLogin && html`<${Failure} error=${error} />`}
      ${isRefused && html`<${Message} kind="warning">You lack the rights to open this address in the namespace <${Text} value=${namespace} />.</${Message}>`}
      ${showsLogin && html`<${Login} isOpen=${self?.open} hasEnded=${data?.self.how === "cookie"} onDone=${() => location.reload()} />`}
      ${shown &&
      html`<${shown.View} key=${key} self=${self} rights=${rights} state=${state} samples=${samples.current} item=${shown.name === view ? item : undefined} isFolder=${isFolder} />`}
      ${!self && !error && html`<p class="note">Reading…</p>`}
    </main>
    <div id="news" role="status"></div>
    ${isInterrupted && html`<${LoginAgain} user=${self.user} />`}
    ${isHelpOpen && html`<${Shortcuts} onClose=${() => setHelpOpen(false)} />`}
  `;
}

render(html`<${App} />`, document.getElementById("app"));
