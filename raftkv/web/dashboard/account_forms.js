// The dialogs that create and change users, roles, tokens and namespaces.

import { DEFAULT_NAMESPACE } from "./address.js";
import { changesOf, numberOf, readAccounts } from "./api.js";
import { useAction, useRepeated } from "./live.js";
import { DECIMAL, Dialog, Failure, mayDiscard, say, WHOLE } from "./widgets.js";
import { html, useState } from "./vendor/preact.js";

const RANGE_FORMS = { prefix: "with a prefix", key: "one key", start: "from start to end" };
const HIDDEN_END = Symbol("the end of a grant while its form has none; no request includes it");
const LIFETIMES = [[3600, "in an hour"], [86_400, "in a day"], [30 * 86_400, "in 30 days"], [365 * 86_400, "in a year"], [0, "never"]];

// Each control gets `value` and `set`.

export const Field = ({ label, value, set, ...more }) => html`
  <label>${label} <input autocomplete="off" autocapitalize="none" spellcheck=${false} ...${more} value=${value ?? ""} onInput=${({ target }) => set(target.value)} /></label>
`;

/** Shows the text as it is typed, since "2." or "0000" on the way to another number must not be rewritten. */
function Limit({ value, set, ...more }) {
  const [typed, setTyped] = useState(value);
  return html`<${Field} placeholder="no limit" ...${WHOLE} ...${more} value=${typed} set=${(text) => (setTyped(text), set(text ? numberOf(text) : null))} />`;
}

const Select = ({ label, options, value, set }) => html`
  <label>
    ${label}
    <select value=${value} onChange=${({ target }) => set(target.value)}>${options.map(([one, text]) => html`<option value=${one}>${text ?? one}</option>`)}</select>
  </label>
`;

const Check = ({ label, value, set }) =>
  html`<label class="option"><input type="checkbox" checked=${value} onChange=${({ target }) => set(target.checked)} /> ${label}</label>`;

function Checks({ label, names, value = [], set }) {
  const [first] = useState(value); // a name that is chosen again returns to its place
  const toggle = (name, isOn) => set([...new Set([...first, ...value, name])].filter((one) => (one === name ? isOn : value.includes(one))));
  return html`
    <fieldset>
      <legend>${label}</legend>
      ${names.map((name) => html`<${Check} label=${name} value=${value.includes(name)} set=${(isOn) => toggle(name, isOn)} />`)}
    </fieldset>
  `;
}

/** Return a function that connects a control to a field of a document. */
const fieldsOf = (document, set) => (name) => ({ value: document[name], set: (value) => set({ ...document, [name]: value }) });

/** A password manager takes the last text field before a password for the user's name, so a hidden one has that name. */
export function UserFields({ field }) {
  const { data: roles = [], error } = useRepeated(() => readAccounts("role"), 0, []);
  const [password, certificates, namespace] = ["password", "certificates", "etcd_namespace"].map(field);
  const [typed, setTyped] = useState(certificates.value?.join(" "));
  return html`
    <${Failure} error=${error} />
    <${Checks} label="Roles" names=${roles.map(({ name }) => name)} ...${field("roles")} />
    <${Limit} label="Requests per second" ...${DECIMAL} ...${field("requests_per_second")} />
    ${field("name").value !== "anonymous" &&
    html`
      <input hidden readonly autocomplete="username" value=${field("name").value} />
      <${Field}
        label="Password"
        type="password"
        autocomplete="new-password"
        placeholder=${field("has_password").value ? "unchanged" : "none"}
        value=${password.value}
        set=${(text) => password.set(text || undefined)}
      />
      <${Field}
        label="Certificates of other CAs"
        placeholder="such as dns:ci.example"
        value=${typed}
        set=${(text) => (setTyped(text), certificates.set(text.trim().split(/,?\s+(?=(?:dns|uri|cn):)/).filter(Boolean)))}
      />
      <${Field} label="Namespace for etcd" placeholder=${DEFAULT_NAMESPACE} value=${namespace.value} set=${(name) => namespace.set(name || null)} />
      <${Check} label="Disabled" ...${field("disabled")} />
    `}
  `;
}

function Grant({ value, set, onRemove }) {
  const field = fieldsOf(value, set);
  const form = Object.keys(RANGE_FORMS).find((name) => name in value);
  const { namespace, rights } = value;
  const end = form === "start" ? value.end : value[HIDDEN_END];
  return html`
    <div class="fields grant" role="group" aria-label="Grant">
      <${Field} label="Namespace" required ...${field("namespace")} />
      <${Select} label="Range" options=${Object.entries(RANGE_FORMS)} value=${form} set=${(other) => set({ namespace, [other]: value[form], [other === "start" ? "end" : HIDDEN_END]: end, rights })} />
      ${form === "prefix" && html`<${Field} label="Prefix" placeholder="all keys" ...${field("prefix")} />`}
      ${form === "key" && html`<${Field} label="Key" required=${!value.key} ...${field("key")} />`}
      ${form === "start" &&
      html`
        <${Field} label="Start" ...${field("start")} />
        <${Field} label="End, excluded" placeholder="none" value=${value.end} set=${(text) => set({ ...value, end: text || undefined })} />
      `}
      <${Checks} label="Rights" names=${["read", "write", "lock"]} ...${field("rights")} />
      <button type="button" class="quiet" onClick=${onRemove}>Remove this grant</button>
    </div>
  `;
}

export function RoleFields({ field }) {
  const { value: grants = [], set } = field("grants");
  return html`
    ${grants.map(
      (grant, place) => html`<${Grant} value=${grant} set=${(changed) => set(grants.with(place, changed))} onRemove=${() => set(grants.toSpliced(place, 1))} />`,
    )}
    <button type="button" onClick=${() => set([...grants, { namespace: DEFAULT_NAMESPACE, prefix: "", rights: ["read"] }])}>Grant rights to keys</button>
    <${Checks} label="Rights to the cluster" names=${["monitor", "operate", "backup", "admin"]} ...${field("cluster")} />
  `;
}

export const NamespaceFields = ({ field }) => html`
  <${Limit} label="Maximum number of keys" ...${field("max_keys")} />
  <${Limit} label="Maximum bytes of keys and values" ...${field("max_bytes")} />
  <${Limit} label="Maximum number of client ids" ...${field("max_sessions")} />
  <${Limit} label="Maximum number of leases, except those of locks" ...${field("max_leases")} />
  <${Limit} label="Maximum number of lock holders and waiters" ...${field("max_locks")} />
  <${Limit} label="Maximum bytes of lock names" ...${field("max_lock_bytes")} />
  <${Limit} label="Maximum number of watches on a node" ...${field("max_watches")} />
  <${Limit} label="Maximum number of scanned keys in a transaction" ...${field("max_scan_keys")} />
  <${Limit} label="Requests per second" ...${DECIMAL} ...${field("requests_per_second")} />
  <${Limit} label="Written bytes per second" ...${field("write_bytes_per_second")} />
`;

/** @param users those for which the token can be, with their roles. A chosen role stays for another user, since no role would mean all. */
export function TokenFields({ field, users }) {
  const [user, roles, ttl] = ["user", "roles", "ttl"].map(field);
  return html`
    <${Field} label="Note" placeholder="what the token is for" ...${field("note")} />
    <${Select} label="User" options=${users.map(({ name }) => [name])} ...${user} />
    <${Checks}
      label="Restrict it to these roles"
      names=${[...new Set([...(users.find(({ name }) => name === user.value)?.roles ?? []), ...(roles.value ?? [])])]}
      value=${roles.value}
      set=${(names) => roles.set(names.length ? names : undefined)}
    />
    <${Select} label="Expires" options=${LIFETIMES} value=${ttl.value ?? 0} set=${(seconds) => ttl.set(Number(seconds) || undefined)} />
  `;
}

/**
 * A dialog that edits a document. It stays open with the input if `onSave` fails, or resolves to false.
 *
 * @param Fields the controls; they also get all other properties.
 */
export function AccountForm({ title, action = "Save", initial, needsName, Fields, onSave, onClose, ...more }) {
  const [document, setDocument] = useState(initial);
  const { run, error, isBusy } = useAction([document]);
  const field = fieldsOf(document, setDocument);
  const close = ({ target }) => target.closest("dialog")?.close();
  const submit = (event) => {
    event.preventDefault();
    say();
    run(async () => (await onSave(document)) !== false && close(event));
  };
  const isEdited = Object.keys(changesOf(initial, document)).length > 0;
  const mayClose = () => !isBusy && (!isEdited || mayDiscard()); // a request cannot be taken back
  return html`
    <${Dialog} title=${title} mayClose=${mayClose} onClose=${onClose}>
      <form class="fields" data-edited=${isEdited} onSubmit=${submit}>
        ${needsName && html`<${Field} label="Name" required ...${field("name")} />`}
        <${Fields} field=${field} ...${more} />
        <${Failure} error=${error} />
        <div class="actions">
          <button type="button" disabled=${isBusy} onClick=${async (event) => (await mayClose()) && close(event)}>Cancel</button>
          <button class="primary" disabled=${isBusy}>${action}</button>
        </div>
      </form>
    </${Dialog}>
  `;
}
