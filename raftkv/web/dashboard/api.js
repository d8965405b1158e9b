// All requests to the node. The browser adds the cookie of a login.

import { DEFAULT_NAMESPACE, place } from "./address.js";
import { keyField, rawOf, toUrl, withExactKeys } from "./binary_keys.js";

const TIMEOUT_MS = 15_000;
const MAX_POLLS = 20; // for the last delete of a key
const LIMITED_PAUSE_MS = 2000; // within that search
const NAMES_AT_ONCE = 2000; // of a folder that is copied
const RECONNECT_MS = 2000;
const PROGRESS_SECONDS = 5; // of a watch, which is lost after a silence of TIMEOUT_MS
const ACCOUNT_PATHS = { user: "v1/auth/users", role: "v1/auth/roles", token: "v1/auth/tokens", namespace: "v1/namespaces" };

/**
 * An error of the API, or a node that did not answer. `isUnknown` says that a write may have been applied, `isTemporary`
 * that a read may succeed later, and `isTooLarge` that a request for fewer keys may succeed.
 */
export class ApiError extends Error {
  constructor(message, { status = 0, code = "unreachable", outcome = "unknown", document = {} } = {}) {
    super(message);
    Object.assign(this, { status, code, document, isUnknown: outcome === "unknown", isTemporary: !status || status >= 500 });
    this.isTooLarge = (status === 413 && !message.includes("limits.maxKeyBytes")) || message.includes("limits.maxTransactionOperations");
  }
}

// Limits, and the lease ids that clients of etcd's API choose, can be so large that a JavaScript number would round them.
// Such a number is kept as text.
const MAY_BE_LARGE = /^lease$|^max_|_per_second$/;
const readLarge = (name, value, parsed) => (MAY_BE_LARGE.test(name) && value > Number.MAX_SAFE_INTEGER ? (parsed?.source ?? value) : value);
const writeLarge = (name, value) => (MAY_BE_LARGE.test(name) && typeof value === "string" ? JSON.rawJSON(value) : value);

/** Return a typed number in the form in which it would be read. */
export const numberOf = (text) => (/^\d+$/.test(text) && text > Number.MAX_SAFE_INTEGER ? String(BigInt(text)) : Number(text));

function urlOf(path, query) {
  const given = Object.entries(query).filter(([, value]) => value !== null && value !== undefined);
  return given.length ? `${path}?${given.map(([name, value]) => `${name}=${toUrl(String(value))}`).join("&")}` : path;
}

async function request(method, path, query = {}, body, isRead = method === "GET") {
  const outcome = isRead ? "not_applied" : "unknown"; // without a response of the node
  let response, text;
  try {
    // Relative, so that the page also works below a path of a proxy.
    response = await fetch(urlOf(path, query), {
      method,
      body: body && JSON.stringify(body, writeLarge),
      headers: { Accept: "application/json", ...(body && { "Content-Type": "application/json" }) },
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    text = await response.text();
  } catch {
    throw new ApiError("The node does not answer.", { outcome });
  }
  if (response.ok && path === "metrics") return text;
  let document;
  try {
    document = JSON.parse(text, (name, value, parsed) => withExactKeys(name, readLarge(name, value, parsed)));
  } catch {
    throw new ApiError(`Unexpected response with status ${response.status}, perhaps of a proxy.`, { outcome });
  }
  if (response.ok) return document;
  const { message, ...error } = document.error ?? {};
  throw new ApiError(message ?? `Error ${response.status}`, { status: response.status, ...error, document });
}

const get = (path, query) => request("GET", path, query);

/** Return a path in the namespace that the page shows. */
function scoped(path) {
  const { namespace } = place();
  return namespace === DEFAULT_NAMESPACE ? path : `ns/${namespace}/${path}`;
}

/** Return the members as the leader knows them, the status that each one reports, and the metrics of this node. */
async function readCluster() {
  const [status, cluster, statuses, metrics] = await Promise.all([
    get("v1/status"),
    get("v1/cluster"),
    get("v1/cluster/status"),
    get("metrics"),
  ]);
  return { status, cluster, statuses, metrics };
}

/** Return whether the cluster tolerates a failure. The node takes some seconds if a voter lags. */
export const readFaultTolerance = () => get("v1/cluster/fault-tolerance");

/** Return the user, its namespaces, and the state of the cluster if the user may see it. */
export async function readSession() {
  const self = await get("v1/auth/self");
  const granted = self.grants.map(({ namespace }) => (namespace === "*" ? DEFAULT_NAMESPACE : namespace));
  try {
    return { self, granted, state: self.cluster.includes("monitor") ? await readCluster() : null };
  } catch (error) {
    if (error.document.needs) return { self: { ...self, cluster: [] }, granted, state: null }; // revoked just now
    throw error;
  }
}

export async function logIn(user, password) {
  const session = await request("POST", "v1/auth/login", {}, { user, password, cookie: true });
  if (session.user === "anonymous") throw new Error("The cluster has no users yet.");
}

export const logOut = () => request("POST", "v1/auth/logout");

const accountPath = (kind, name) => `${ACCOUNT_PATHS[kind]}/${encodeURIComponent(name)}`;

export const readAccounts = async (kind) => (await get(ACCOUNT_PATHS[kind]))[`${kind}s`];
export const removeAccount = (kind, name, query) => request("DELETE", accountPath(kind, name), query);
export const createToken = (document) => request("POST", ACCOUNT_PATHS.token, {}, document);

/** Return the settings in which an account differs from an earlier state. An empty field is the same as a missing one. */
export function changesOf(before, after) {
  const text = (value) => JSON.stringify(value?.length === 0 ? null : value || null);
  const isSetting = (name) => name !== "has_password" && !(`max_${name}` in after); // `max_leases` limits the usage `leases`
  const names = Object.keys(after).filter((name) => isSetting(name) && text(before[name]) !== text(after[name]));
  return Object.fromEntries(names.map((name) => [name, after[name]]));
}

/** Return the rights of a role for a request, in which a bound that is not UTF-8 must be in Base64. */
const roleFields = ({ grants = [], cluster }) => ({
  grants: grants.map(({ namespace, rights, ...range }) =>
    Object.assign({ namespace, rights }, ...["key", "prefix", "start", "end"].map((bound) => keyField(range[bound], bound))),
  ),
  cluster,
});

/**
 * Save a user, role or namespace, unless it has changed while it was edited: that could bring back a revoked right.
 *
 * @param before the document at the start of the edit; `{}` for a new one.
 */
export async function putAccount(kind, before, document) {
  const check = async () => {
    const current = (await readAccounts(kind)).find(({ name }) => name === document.name);
    if (!before.name && current) throw new Error(`This ${kind} exists already.`);
    if (before.name && (!current || Object.keys(changesOf(before, current)).length))
      throw new Error(`Nothing was saved: another client has ${current ? "changed" : "removed"} this ${kind}. Cancel, and edit it again.`);
  };
  // A role is replaced as a whole; a user and a namespace keep the fields that are left out.
  const fields = kind === "role" ? roleFields(document) : changesOf(before, document);
  const replaces = before.name && { user: { roles: before.roles }, role: roleFields(before) }[kind];
  await check(); // `replaces` covers only rights
  try {
    await request("PUT", accountPath(kind, document.name), {}, { ...fields, replaces });
  } catch (error) {
    if (["conflict", "not_found"].includes(error.code)) await check(); // these codes have other causes, too
    throw error;
  }
}

/** Return a full page of the audit trail. The node's own pages are short or empty if few entries match. */
export async function readAudit(query) {
  const page = await get("v1/audit", query);
  if (!page.continue || page.entries.length >= query.limit) return page;
  const rest = await readAudit({ ...query, limit: query.limit - page.entries.length, continue: page.continue });
  return { ...rest, entries: [...page.entries, ...rest.entries] };
}

/** Return the entry of the audit trail with the author and the time of a revision; null if the node has none. */
export async function readAuthor(revision) {
  const [entry] = (await get("v1/audit", { from_revision: revision, limit: 1 })).entries;
  return entry?.revision === revision && entry.key !== null ? entry : null;
}

export const readKeys = (query) => get(scoped("v1/kv"), query);
export const readLeases = (query) => get(scoped("v1/leases"), query);
export const readLocks = (query) => get(scoped("v1/locks"), query);
export const readWatches = (query) => get(scoped("v1/watches"), query);

/** Return a record, or null if there is none. */
export async function readKey(key, revision) {
  try {
    return await get(scoped("get"), { key, revision });
  } catch (error) {
    if (error.code === "key_not_found") return null;
    throw error;
  }
}

/** Return the record or null for each of some keys. The node refuses to send several if they are large. */
export async function readRecords(keys) {
  if (keys.length < 2) return Promise.all(keys.map((key) => readKey(key)));
  return (await request("POST", scoped("v1/get"), {}, { keys_base64: keys.map(rawOf).map(btoa) }, true)).kvs;
}

/**
 * Search the history for the last delete of a key.
 *
 * @returns its `revision` and the `record` that it removed; neither if the history has none. `isTooLong` says that the
 *   search has ended before the history.
 */
export async function readLastDelete(key) {
  const poll = (from) => get(scoped("v1/watch"), { key, filter: "delete", prev_kv: false, poll: 0, from_revision: from });
  const { revision: last } = await poll();
  let from = 1;
  let revision;
  let refusals = 0;
  for (let polls = 1; polls - refusals < MAX_POLLS; polls += 1) {
    try {
      if (from <= last) {
        const page = await poll(from);
        revision = page.events.at(-1)?.kv.mod_revision ?? revision;
        from = page.revision + 1;
      }
      if (from > last) return revision > 1 ? { revision, record: await readKey(key, revision - 1) } : {};
    } catch (error) {
      if (error.status === 429 && refusals < MAX_POLLS) {
        refusals += 1;
        await new Promise((resume) => setTimeout(resume, LIMITED_PAUSE_MS)); // a new search would use up the limit again
        continue;
      }
      if (error.code !== "compacted") throw error;
      from = Math.max(from, error.document.compact_revision);
      revision = undefined;
    }
  }
  return { isTooLong: true };
}

/**
 * Change a key only if it is still at `revision`, 0 for a key that must not exist.
 *
 * @param operation the fields of a transaction's `put` or `delete`, without the key.
 * @returns null if the key was changed, or else the record that prevented it: `{ found }`, null for none.
 */
async function changeKey(key, revision, operation) {
  const answer = await request("POST", scoped("v1/txn"), {}, {
    compare: [{ ...keyField(key), target: "mod_revision", op: "=", value: revision }],
    success: [{ ...keyField(key), ...operation }],
    failure: [{ op: "get", ...keyField(key) }],
  });
  return answer.succeeded ? null : { found: answer.results[0] };
}

/** Set a key; see `changeKey`. `lease` is 0 for none; `ttl` creates a lease of so many seconds. */
export async function putKey(key, revision, value, { lease = 0, ttl = 0 } = {}) {
  const granted = ttl ? (await request("POST", scoped("v1/leases"), {}, { ttl })).lease : 0;
  const conflict = await changeKey(key, revision, { op: "put", ...value, lease: granted || lease }).catch(async (error) => {
    if (granted && !error.isUnknown && !error.isTemporary) await revokeLease(granted);
    throw error;
  });
  if (conflict && granted) await revokeLease(granted);
  return conflict;
}

export const deleteKey = (key, revision) => changeKey(key, revision, { op: "delete" });

/**
 * Copy the keys without a lease in one transaction, unless the target has a key. Return their `count`, and that of the others.
 *
 * @param query lists the keys; `source` is the start of their names that is replaced.
 * @param target `{ key }` or `{ prefix }`.
 */
export async function copyKeys(query, source, target) {
  const [list, txn] = [scoped("v1/kv"), scoped("v1/txn")]; // the address may change between the requests
  const reads = [];
  let page, records;
  do {
    page = await get(list, { ...query, keys_only: true, limit: NAMES_AT_ONCE, continue: page?.continue });
    reads.push(...page.kvs.filter(({ lease }) => !lease).map(({ key }) => ({ op: "get", ...keyField(key), revision: page.revision })));
    // These reads have the node's limit for the writes, so a folder that is too large is refused after few of its names.
    records = reads.length ? (await request("POST", txn, {}, { success: reads }, true)).results : [];
  } while (page.continue);
  if (!records.length) throw new Error(`Nothing was copied: there is no key${page.count ? " without a lease" : ""}.`);
  const [[kind, name]] = Object.entries(target);
  const { succeeded } = await request("POST", txn, {}, {
    compare: [{ ...keyField(name, kind), target: "version", op: "=", value: 0 }],
    success: records.map(({ key, value, value_base64 }) => ({ op: "put", ...keyField(name + key.slice(source.length)), value, value_base64 })),
  });
  if (!succeeded) throw new Error(`Nothing was copied: a ${kind === "key" ? "key" : "folder"} with this name exists already.`);
  return { count: records.length, leased: page.count - records.length };
}

/**
 * Delete a folder, unless a key was added or changed since they were counted. Return their `count`, and the last
 * `revision` that has them. An error with an unknown outcome also has such a `revision`.
 *
 * @param confirm called with the number of keys; if it resolves to false, the result is null.
 */
export async function deleteFolder(prefix, confirm) {
  const txn = scoped("v1/txn"); // the address may change during the question
  const { count, revision } = await readKeys({ prefix, count_only: true });
  if (count && !(await confirm(count))) return null;
  const answer = await request("POST", txn, {}, {
    compare: [{ ...keyField(prefix, "prefix"), target: "mod_revision", op: "<", value: revision + 1 }],
    success: [{ op: "delete", ...keyField(prefix, "prefix") }],
  }).catch((error) => Promise.reject(Object.assign(error, { revision })));
  if (!answer.succeeded) throw new Error("Nothing was deleted: another client has added or changed a key since the question.");
  if (!answer.results[0].deleted) throw new Error("Nothing was deleted: the folder has no keys.");
  return { count: answer.results[0].deleted, revision: answer.revision - 1 };
}

export const readLease = (lease, limit) => get(scoped(`v1/leases/${lease}`), { limit });
export const revokeLease = (lease) => request("DELETE", scoped(`v1/leases/${lease}`));
export const releaseLock = (name, token) => request("DELETE", scoped(`v1/locks/${encodeURIComponent(name)}`), { token });

/**
 * Watch keys until the returned function is called. The page reconnects, since a browser gives up after a proxy's error.
 *
 * @param onEvent called with the type of each event, such as `put`, and its document. The type `lost` says that no events
 *   arrive until the next `progress`. In the document, `next` is the revision at which to resume, and `isLate` says that
 *   the change was made before this connection.
 */
export function watch({ from_revision: next, ...query }, onEvent) {
  const path = scoped("v1/watch");
  let source, timer, isStopped;
  const schedule = (call, ms) => (clearTimeout(timer), (timer = setTimeout(call, ms)));
  const open = async () => {
    const present = next ? (await get(path, { ...query, poll: 0 })).revision : 0;
    if (isStopped) return;
    next &&= Math.min(next, present + 1); // a restored cluster has an earlier revision
    source = new EventSource(urlOf(path, { ...query, from_revision: next, progress: PROGRESS_SECONDS }));
    source.onerror = lost;
    schedule(lost, TIMEOUT_MS);
    for (const type of ["put", "delete", "progress", "compacted"])
      source.addEventListener(type, ({ data, lastEventId }) => {
        const found = JSON.parse(data, withExactKeys);
        next = found.compact_revision ?? (lastEventId ? Number(lastEventId) + 1 : next);
        onEvent(type, { ...found, next, isLate: found.kv?.mod_revision <= present });
        if (type === "compacted") reopen(0);
        else schedule(lost, TIMEOUT_MS);
      });
  };
  const reopen = (ms) => (source?.close(), schedule(() => open().catch(lost), ms));
  const lost = () => isStopped || (reopen(RECONNECT_MS), onEvent("lost", { next }));
  open().catch(lost);
  return () => ((isStopped = true), clearTimeout(timer), source?.close());
}
