// Users, roles, tokens, namespaces and the audit trail. Users other than administrators see their own rights and tokens.

import { AccountForm, NamespaceFields, RoleFields, TokenFields, UserFields } from "./account_forms.js";
import { DEFAULT_NAMESPACE, linkTo, place, setFilters } from "./address.js";
import { accountRemoval, createToken, namespaceRemoval, putAccount, readAccounts, readAudit, tokenRemoval } from "./api.js";
import { confirmed } from "./confirmation.js";
import { bytes, moment, number, plural } from "./format.js";
import { PAGE_LENGTH, useAction, usePages, useRepeated } from "./live.js";
import { Range } from "./rights.js";
import { ask, Empty, Failure, Message, Pager, say, Search, Table, Text, textOf } from "./widgets.js";
import { html, useEffect, useMemo, useRef, useState } from "./vendor/preact.js";

const RECENT_REVISIONS = 20;

const listed = (names) => names.join(", ") || "none";
const usage = (format, used, limit) => format(used) + (limit ? ` of ${format(Number(limit))}` : "");
const RATE = ["Requests per second", (row) => row.requests_per_second?.toLocaleString("en") ?? "no limit", "numeric"];

const Grant = ({ grant }) => html`
  <li>
    ${listed(grant.rights)} on <${Range} range=${grant} />
    ${grant.namespace !== DEFAULT_NAMESPACE && ` in ${grant.namespace === "*" ? "all namespaces" : grant.namespace}`}
  </li>
`;

const grantList = ({ grants }) => (grants.length ? html`<ul>${grants.map((grant) => html`<${Grant} grant=${grant} />`)}</ul>` : "none");

const RIGHTS = [
  ["Keys", grantList],
  ["Cluster", ({ cluster }) => listed(cluster)],
];

/** `builtIn` cannot be removed, `fixed` not even changed. `loss` says what a removal does. */
const KINDS = {
  user: {
    Fields: UserFields,
    builtIn: ["anonymous"],
    loss: ({ roles }) => `Its roles: ${listed(roles)}. Its password and all its tokens stop working.`,
    columns: [
      ["User", ({ name, disabled }) => html`${textOf(name)} ${disabled && html`<span class="badge delete">disabled</span>`}`],
      ["Roles", ({ roles }) => textOf(listed(roles))],
      ["Password", (user) => (user.has_password ? "set" : "none")],
      ["Namespace for etcd", (user) => textOf(user.etcd_namespace ?? DEFAULT_NAMESPACE)],
      RATE,
    ],
  },
  role: {
    Fields: RoleFields,
    fixed: ["admin", "all"],
    loss: (role) => html`
      <div>Rights to keys: ${grantList(role)}</div>
      <p>Rights to the cluster: ${listed(role.cluster)}. A role can be removed only if no user has it.</p>
    `,
    columns: [["Role", ({ name }) => textOf(name)], ...RIGHTS],
  },
  namespace: {
    Fields: NamespaceFields,
    builtIn: [DEFAULT_NAMESPACE],
    loss: ({ keys, size, leases, locks }) =>
      keys || leases || locks
        ? `${plural(keys, "key")} will be deleted with it (${bytes(size)}), ${plural(leases, "lease")}, and ${plural(locks, "holder or waiter of a lock", "holders or waiters of locks")}. This cannot be undone.`
        : "It is empty.",
    columns: [
      ["Namespace", ({ name }) => html`<a href=${linkTo("keys", undefined, name)}>${textOf(name)}</a>`],
      ["Keys", (row) => usage(number, row.keys, row.max_keys), "numeric"],
      ["Size", (row) => usage(bytes, row.bytes, row.max_bytes), "numeric"],
      ["Leases, except those of locks", (row) => usage(number, row.leases, row.max_leases), "numeric"],
      ["Locks", (row) => usage(number, row.locks, row.max_locks), "numeric"],
      RATE,
    ],
  },
};

/** A table with a search. The API returns all rows, of which only the first matches are shown. */
function Listing({ kind, rows, columns, onNew }) {
  const { search = "" } = place().filters;
  const found = rows?.filter(({ name, id, user, note, roles }) => [name, id, user, note, roles].join(" ").toLowerCase().includes(search.trim().toLowerCase()));
  return html`
    <div class="toolbar">
      <${Search} label="Search" placeholder="Search" />
      <button type="button" id="new" class="primary" onClick=${onNew}>New ${kind}</button>
    </div>
    ${found && html`<${Table} columns=${columns} rows=${found.slice(0, PAGE_LENGTH)} keyOf=${(row) => row.id ?? row.name} />`}
    ${found?.length > PAGE_LENGTH && html`<p class="note">and ${number(found.length - PAGE_LENGTH)} more; use the search</p>`}
  `;
}

/** Resolves to whether to save a role. A new grant for a namespace that does not exist is probably a typing error. */
async function maySave(before, role) {
  const namesIn = ({ grants = [] }) => grants.map(({ namespace }) => namespace);
  const known = ["*", ...namesIn(before), ...(await readAccounts("namespace")).map(({ name }) => name)];
  const unknown = namesIn(role).find((name) => !known.includes(name));
  return !unknown || ask("Save rights to an unknown namespace?", html`There is no namespace <${Text} value=${unknown} />.`, "Save anyway");
}

/** The users, roles or namespaces. */
function Named({ kind }) {
  const { Fields, columns, loss, builtIn = [], fixed = [] } = KINDS[kind];
  const { data, error, reload } = useRepeated(() => readAccounts(kind), 5, []);
  const [edited, setEdited] = useState(null);
  const save = async (document) => {
    if (kind === "role" && !(await maySave(edited, document))) return false;
    await putAccount(kind, edited, document);
    say(`The ${kind} ${document.name} was saved.`);
  };
  const remove = ({ name }) => {
    const removal = kind === "namespace" ? namespaceRemoval(name) : accountRemoval(kind, name);
    const report = () => `The ${kind} ${name} was removed.`;
    confirmed(removal, { title: `Remove the ${kind} ${name}?`, action: "Remove", describe: loss, report, onChanged: reload });
  };
  const actions = (row) =>
    fixed.includes(row.name)
      ? html`<span class="note">built in</span>`
      : html`
          <button type="button" aria-label="Edit ${row.name}" onClick=${() => setEdited(row)}>Edit</button>${" "}
          <button type="button" class="danger" aria-label="Remove ${row.name}" disabled=${builtIn.includes(row.name)} onClick=${() => remove(row)}>Remove</button>
        `;
  return html`
    <${Failure} error=${error} />
    <${Listing} kind=${kind} rows=${data} columns=${[...columns, ["Action", actions, "action"]]} onNew=${() => setEdited({})} />
    ${edited &&
    html`<${AccountForm}
      title=${edited.name ? `Edit the ${kind} ${edited.name}` : `New ${kind}`}
      initial=${edited}
      needsName=${!edited.name}
      Fields=${Fields}
      onSave=${save}
      onClose=${() => (setEdited(null), reload())}
    />`}
  `;
}

function Tokens({ self, isAdmin }) {
  const { data, error, reload } = useRepeated(() => readAccounts("token"), 5, []);
  const [users, setUsers] = useState(null); // while the dialog is open
  const [created, setCreated] = useState(null);
  const [copied, setCopied] = useState(null);
  const secret = created?.token;
  // The secret goes when its token leaves the list. A list from before its creation lacks it too.
  const listedId = data?.find(({ id }) => id === created?.id)?.id;
  useEffect(() => () => setCreated((now) => (now?.id === listedId ? null : now)), [listedId]);
  const action = useAction();
  const open = async () =>
    setUsers(isAdmin ? (await readAccounts("user")).filter(({ name }) => name !== "anonymous") : [{ name: self.user, roles: self.roles }]);
  const revoke = ({ id, user, note }) => {
    const describe = () => html`Clients that use <code>${id}</code>${note && html` (<${Text} value=${note} />)`} are refused at once.`;
    const report = () => "The token was revoked.";
    confirmed(tokenRemoval(id), { title: `Revoke this token of ${user}?`, action: "Revoke", describe, report, onChanged: reload });
  };
  const columns = [
    ["Token", ({ id }) => html`<code>${id}</code>`],
    ["User", ({ user }) => textOf(user)],
    ["Note", ({ login, note }) => (login ? html`<span class="badge">login</span>` : html`<${Text} value=${note} />`)],
    ["Roles", ({ roles }) => (roles ? textOf(listed(roles)) : "as the user")],
    ["Expires", ({ expires }) => (expires ? moment(expires) : "never")],
    ["Action", (token) => html`<button type="button" class="danger" aria-label="Revoke ${token.note || token.id}" onClick=${() => revoke(token)}>Revoke</button>`, "action"],
  ];
  return html`
    <${Failure} error=${action.error ?? error} />
    ${secret &&
    html`<${Message} kind="warning">
      <p><strong>Copy the new token. It is shown only once.</strong></p>
      <p data-edited=${copied !== secret} onCopy=${() => setCopied(secret)}><code class="secret">${secret}</code></p>
      <div class="actions">
        <button type="button" onClick=${() => action.run(() => navigator.clipboard.writeText(secret).then(() => (setCopied(secret), say("Copied."))))}>Copy</button>
        <button type="button" onClick=${() => setCreated(null)}>Hide</button>
      </div>
    </${Message}>`}
    <${Listing} kind="token" rows=${data} columns=${columns} onNew=${() => action.run(open)} />
    ${users &&
    html`<${AccountForm}
      title="New token"
      initial=${{ user: self.user }}
      Fields=${TokenFields}
      users=${users}
      onSave=${async (document) => setCreated(await createToken(document))}
      onClose=${() => (setUsers(null), reload())}
    />`}
  `;
}

const AUDIT_COLUMNS = [
  ["Time", ({ time }) => moment(time)],
  ["Revision", ({ revision }) => number(revision), "numeric"],
  ["User", ({ user, token }) => html`<span title=${token && `token ${token}`}>${textOf(user)}</span>`],
  ["Address", ({ address }) => textOf(address ?? "–")],
  ["Change", ({ action }) => action.replaceAll("_", " ")],
  ["Namespace", ({ namespace }) => textOf(namespace ?? "–")],
  ["Key or name", ({ key, name }) => html`<${Text} value=${key ?? name ?? "–"} />`],
];

function AuditEntries({ query }) {
  const pages = usePages(readAudit, query, 0);
  if (pages.error) return html`<${Failure} error=${pages.error} />`;
  if (!pages.data) return html`<p class="note">Reading…</p>`;
  const { entries, since_revision: since } = pages.data;
  return html`
    ${entries.length
      ? html`<${Table} columns=${AUDIT_COLUMNS} rows=${entries} />`
      : html`<${Empty} title="No matching changes">An earlier revision may include older changes.</${Empty}>`}
    <${Pager} pages=${pages} />
    <p class="note">Oldest first. Changes of keys are available from revision ${number(since)}.</p>
  `;
}

/** @param revision the current one; the list starts shortly before it. */
function Audit({ revision }) {
  const [first] = useState(Math.max(0, revision - RECENT_REVISIONS));
  const { prefix, user, from_revision = first } = place().filters;
  const query = { prefix, user, from_revision };
  const [shows, setShows] = useState(0);
  const form = useRef();
  useMemo(() => form.current?.reset(), [JSON.stringify(query)]); // the fields follow the address; an effect could come after the next input
  const submit = (event) => {
    event.preventDefault();
    const typed = Object.fromEntries([...new FormData(event.target)].map(([name, value]) => [name, value.trimEnd()]));
    setFilters({ ...typed, from_revision: typed.from_revision || "0" });
    setShows(shows + 1);
  };
  return html`
    <form ref=${form} class="fields filters" onSubmit=${submit}>
      <label>Keys that start with <input id="search" name="prefix" autocapitalize="none" defaultValue=${prefix ?? ""} /></label>
      <label>User <input name="user" autocapitalize="none" defaultValue=${user ?? ""} /></label>
      <label>From revision <input name="from_revision" inputmode="numeric" pattern="[0-9]*" defaultValue=${from_revision} /></label>
      <button id="refresh">Show</button>
    </form>
    <${AuditEntries} key=${JSON.stringify([shows, query])} query=${query} />
  `;
}

export function Accounts({ self, rights, state, item }) {
  if (!rights.has("admin"))
    return html`
      <h1>Your account</h1>
      <div class="accounts"><${Table} columns=${[["User", () => textOf(self.user)], ["Roles", () => textOf(listed(self.roles))], ...RIGHTS]} rows=${[self]} /></div>
      <section class="accounts"><h2>Tokens</h2><${Tokens} self=${self} /></section>
    `;
  const parts = {
    users: ["Users", html`<${Named} kind="user" />`],
    roles: ["Roles", html`<${Named} kind="role" />`],
    tokens: ["Tokens", html`<${Tokens} self=${self} isAdmin />`],
    namespaces: ["Namespaces", html`<${Named} kind="namespace" />`],
    audit: ["Audit trail", html`<${Audit} revision=${state.status.revision} />`],
  };
  const shown = Object.hasOwn(parts, item) ? item : "users";
  return html`
    <h1 class="visually-hidden">Accounts</h1>
    ${self.open &&
    html`<${Message} kind="warning">The cluster is open: clients without a login can read and change all keys. <code>raftkv auth close</code> ends this.</${Message}>`}
    <nav aria-label="Accounts">
      ${Object.entries(parts).map(([name, [title]]) => html`<a href=${linkTo("accounts", name)} aria-current=${name === shown ? "page" : undefined}>${title}</a>`)}
    </nav>
    <section key=${shown} class="accounts"><h2 class="visually-hidden">${parts[shown][0]}</h2>${parts[shown][1]}</section>
  `;
}
