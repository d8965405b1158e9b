// All requests to the node. The browser adds the cookie of a login.

import { DEFAULT_NAMESPACE, place } from "./address.js";
import { keyField, rawOf, toUrl, withExactKeys } from "./binary_keys.js";

const TIMEOUT_MS = 15_000;
const OVERDUE_MS = 3200; // without a leader, a node refuses a request after 3 s, which is no silence
const TOLERANCE_PATH = "v1/cluster/fault-tolerance"; // takes as long again if a voter lags
const FIRST_SEARCHED = 1000; // revisions, in the search for deleted keys
const MOST_SEARCHED = 64_000; // the search shows progress only between its parts
const NAMES_AT_ONCE = 2000; // of a folder or a lease
const RECONNECT_MS = 2000;
const PROGRESS_SECONDS = 2; // of a watch
const SILENCE_MS = 5000; // after which a watch is reported as lost; it is replaced after a further TIMEOUT_MS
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

/** Return a message of the node without the places of fields in a request, which the user has not written. */
const plain = (message) =>
  message
    .replace(/^(success|failure|compare)\[\d+\]\./, "")
    .replace(/^grants\[(\d+)\]\.?/, (_, index) => `grant ${Number(index) + 1} `)
    .replace(/^[\w ]+(?=: )/, (field) => field.replace("_base64", "").replaceAll("_", " ").trim());

/** For a write whose condition has failed although it held just before. The page cannot see such a repeat. */
export const MAYBE_REPEATED = "Your request may have been applied, since a browser repeats a request if its connection breaks.";

/** The requests whose response is overdue. */
export const overdue = { requests: new Set(), onChange() {} };

async function request(method, path, query = {}, body, isRead = method === "GET") {
  const outcome = isRead ? "not_applied" : "unknown"; // without a response of the node
  let response, text;
  const timer = setTimeout(() => (overdue.requests.add(timer), overdue.onChange()), path === TOLERANCE_PATH ? 2 * OVERDUE_MS : OVERDUE_MS);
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
  } finally {
    clearTimeout(timer);
    if (overdue.requests.delete(timer)) overdue.onChange();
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
  throw new ApiError(plain(message ?? `Error ${response.status}`), { status: response.status, outcome, ...error, document });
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
export const readFaultTolerance = () => get(TOLERANCE_PATH);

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

/** Return the name of the user. */
export async function logIn(user, password) {
  const session = await request("POST", "v1/auth/login", {}, { user, password, cookie: true });
  if (session.user === "anonymous") throw new Error("The cluster has no users yet.");
  return session.user;
}

/** End the login in this browser, and return whether its token is revoked. Only with 403, a node's error keeps the cookie. */
export const logOut = () =>
  request("POST", "v1/auth/logout").then(() => true, (error) => (error.document.error && error.status !== 403 ? error.status === 401 : Promise.reject(error)));

const accountPath = (kind, name) => `${ACCOUNT_PATHS[kind]}/${encodeURIComponent(name)}`;

export const readAccounts = async (kind) => (await get(ACCOUNT_PATHS[kind]))[`${kind}s`];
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
  if ([".", ".."].includes(document.name)) throw new Error(`A ${kind} cannot have the name "${document.name}", since a URL cannot hold it.`);
  const check = async ({ isSent } = {}) => {
    const current = (await readAccounts(kind)).find(({ name }) => name === document.name);
    if (before.name ? current && !Object.keys(changesOf(before, current)).length : !current) return;
    if (isSent && current) throw new Error(`The ${kind} has changed during the request. ${MAYBE_REPEATED} Cancel, and check the ${kind}.`);
    if (!before.name) throw new Error(`This ${kind} exists already.`);
    throw new Error(`Nothing was saved: this ${kind} was ${current ? "changed" : "removed"} since you began to edit. Cancel, and edit it again.`);
  };
  // A role is replaced as a whole; a user and a namespace keep the fields that are left out.
  const fields = kind === "role" ? roleFields(document) : changesOf(before, document);
  const replaces = before.name ? { user: { roles: before.roles }, role: roleFields(before), namespace: {} }[kind] : null;
  await check(); // `replaces` covers only rights
  try {
    await request("PUT", accountPath(kind, document.name), {}, { ...fields, replaces });
  } catch (error) {
    if (["conflict", "not_found"].includes(error.code)) await check({ isSent: true }); // these codes have other causes, too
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
export async function readKey(key, revision, path = scoped("get")) {
  try {
    return await get(path, { key, revision });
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
 * Search the deletes of a `{ key }` or in a `{ prefix }`, the newest first. A watch only reads forward, so the search goes
 * back in growing parts of the history.
 *
 * @param search as `useSearch` passes it.
 * @param undoOf is given the revision and the keys of a delete, and returns a result to show with its `revision`, or nothing.
 * @param known the revision of a delete to try first, without its keys.
 * @returns in `compacted` the revision up to which the history lacks deletes; 0 if it is complete.
 */
async function searchDeletes(search, range, undoOf, known) {
  const poll = (from) => search.send(() => get(scoped("v1/watch"), { ...range, filter: "delete", prev_kv: false, poll: 0, from_revision: from }));
  let compacted = 0;
  const noteCompaction = (error) => (error.code === "compacted" ? void (compacted = error.document.compact_revision) : Promise.reject(error));
  const first = known && !search.isContinued && (await undoOf(known).catch(noteCompaction));
  if (first) await search.show({ revision: known, ...first });
  search.end ??= (await poll()).revision + 1;
  for (let size = FIRST_SEARCHED; search.end > Math.max(1, compacted); size = Math.min(4 * size, MOST_SEARCHED)) {
    const [start, deletes] = [Math.max(1, search.end - size), new Map()];
    for (let from = start; (from = Math.max(from, compacted)) < search.end; ) {
      const { events = [], revision = 0 } = (await poll(from).catch(noteCompaction)) ?? {};
      for (const { kv } of events) if (kv.mod_revision < search.end) deletes.set(kv.mod_revision, (deletes.get(kv.mod_revision) ?? new Set()).add(kv.key));
      from = Math.max(from, revision + 1);
    }
    for (const [revision, keys] of [...deletes].reverse()) {
      const undo = revision > compacted && (await undoOf(revision, keys).catch(noteCompaction));
      search.end = revision;
      if (undo && revision !== known) await search.show({ revision, ...undo });
    }
    search.end = start;
  }
  return { compacted };
}

/** Search the record of a key from `before` its last delete. */
export const searchLastValue = (search, key, known) => searchDeletes(search, { key }, async (revision) => ({ before: await search.send(() => readKey(key, revision - 1)) }), known);

/** List a folder, or only its part from the first to the last of `keys`, unless these bounds are too long for the node. */
async function* pagesOfNames(search, prefix, keys, revision) {
  let range = keys ? spanOf(keys) : { prefix };
  const read = (token) => search.send(() => readKeys({ ...range, revision, keys_only: true, limit: NAMES_AT_ONCE, continue: token }));
  let page = await read().catch((error) => (error.status === 413 ? ((range = { prefix }), read()) : Promise.reject(error)));
  yield page;
  while (page.continue) yield (page = await read(page.continue));
}

function spanOf(keys) {
  const sorted = [...keys].sort((one, other) => (rawOf(one) < rawOf(other) ? -1 : 1));
  return { start: sorted[0], end: `${sorted.at(-1)}\0` };
}

/**
 * Search the deletes in a folder with keys that had no lease and are still missing; `names` has these, or the first of
 * them if there may be more (`isPartial`). Of the other keys of that delete, `existing` has those that were set since, and
 * `older` those with a newer delete that was shown.
 *
 * @param known the revision at which the whole folder was deleted, and `resumed` that of the result to begin with. Both
 *   are shown even if they have nothing to undo.
 * @param newest the highest revision that was shown before `resumed`. Later deletes are not skipped.
 * @param withOlder whether to show a delete that has only `older` keys.
 */
export function searchMissingKeys(search, prefix, { known, resumed, newest, withOlder }) {
  const [present, shownAt] = [new Set(), new Map()];
  const undoOf = async (revision, deleted) => {
    const isOlder = (key) => shownAt.get(key) > revision;
    const isWanted = (key) => !present.has(key) && (withOlder || !isOlder(key));
    const isExpected = [known, resumed].includes(revision);
    if (!isExpected && ![...deleted].some(isWanted)) return; // so a key that is deleted often costs no further requests
    const [missing, existing] = [[], []];
    let isPartial;
    for await (const page of pagesOfNames(search, prefix, deleted, revision - 1)) {
      const names = new Set(page.kvs.filter(({ key, lease }) => !lease && (deleted?.has(key) ?? true)).map(({ key }) => key));
      if (names.size) for await (const { kvs } of pagesOfNames(search, prefix, names)) kvs.forEach(({ key }) => names.delete(key) && existing.push(key));
      missing.push(...names);
      isPartial = Boolean(page.continue);
      if (missing.some((key) => withOlder || !isOlder(key))) break;
    }
    const [names, older] = [missing.filter((key) => !isOlder(key)), missing.filter(isOlder)];
    for (const key of existing) present.add(key);
    for (const key of (isPartial && deleted) || names) if (!isOlder(key)) shownAt.set(key, revision);
    const wasShown = resumed < revision && revision <= newest;
    if (isExpected || (!wasShown && (names.length || (withOlder && older.length)))) return { names, older, existing, isPartial };
  };
  return searchDeletes(search, { prefix }, undoOf, known);
}

const revokeLease = (lease) => request("DELETE", scoped(`v1/leases/${lease}`));
const isAt = (key, revision) => ({ ...keyField(key), target: "mod_revision", op: "=", value: revision });

/**
 * Set a key only if it is still at `revision`, 0 for a key that must not exist.
 *
 * `lease` is 0 for none; `ttl` creates a lease of so many seconds.
 *
 * @returns null if the key was set, or else the record that prevented it: `{ found }`, null for none.
 */
export async function putKey(key, revision, value, { lease = 0, ttl = 0 } = {}) {
  const granted = ttl ? (await request("POST", scoped("v1/leases"), {}, { ttl })).lease : 0;
  const answer = await request("POST", scoped("v1/txn"), {}, {
    compare: [isAt(key, revision)],
    success: [{ op: "put", ...keyField(key), ...value, lease: granted || lease }],
    failure: [{ op: "get", ...keyField(key) }],
  }).catch(async (error) => {
    if (granted && !error.isUnknown && !error.isTemporary) await revokeLease(granted);
    throw error;
  });
  // A browser sends a request again if its connection breaks. The second one then finds the key of the first.
  if (answer.succeeded || (granted && answer.results[0]?.lease === granted)) return null;
  if (granted) await revokeLease(granted);
  return { found: answer.results[0] };
}

/**
 * Copy the keys without a lease in one transaction, unless the target has a key. Return their `count`, and that of the others.
 *
 * @param query lists the keys; `source` is the start of their names that is replaced.
 * @param target `{ key }` or `{ prefix }`.
 */
export async function copyKeys(query, source, target) {
  const [list, txn] = [scoped("v1/kv"), scoped("v1/txn")]; // the address may change between the requests
  const [[kind, name]] = Object.entries(target);
  const noun = kind === "key" ? "key" : "folder";
  // Before any refusal of the size, after which the page offers a command that would mix the two folders.
  const exists = kind === "key" ? await readKey(name) : (await get(list, { prefix: name, count_only: true })).count;
  if (exists) throw new Error(`Nothing was copied: a ${noun} with this name exists already.`);
  const reads = [];
  let page, records;
  do {
    page = await get(list, { ...query, keys_only: true, limit: NAMES_AT_ONCE, continue: page?.continue });
    reads.push(...page.kvs.filter(({ lease }) => !lease).map(({ key }) => ({ op: "get", ...keyField(key), revision: page.revision })));
    // These reads have the node's limit for the writes, so a folder that is too large is refused after few of its names.
    records = reads.length ? (await request("POST", txn, {}, { success: reads }, true)).results : [];
  } while (page.continue);
  if (!records.length) throw new Error(`Nothing was copied: there is no key${page.count ? " without a lease" : ""}.`);
  const { succeeded } = await request("POST", txn, {}, {
    compare: [{ ...keyField(name, kind), target: "version", op: "=", value: 0 }],
    success: records.map(({ key, value, value_base64 }) => ({ op: "put", ...keyField(name + key.slice(source.length)), value, value_base64 })),
  });
  if (!succeeded) throw new Error(`A ${noun} with this name was created during the copy. ${MAYBE_REPEATED}`);
  return { count: records.length, leased: page.count - records.length };
}

export const readLease = (lease, limit) => get(scoped(`v1/leases/${lease}`), { limit });
export const isLiving = (lease) => readLease(lease, 1).then(() => true, falseFor("lease_not_found"));

// Removals, for `confirmed`. `read` returns the facts of an object, and fails if the object is gone. `apply` gets the
// confirmed facts, or null to remove the object in any state. It returns a result, or false if the node has found a change.
// Each removal fixes its paths first, since the address may change during the question.

const gone = (message) => Promise.reject(new Error(message));
const falseFor = (code) => (error) => error.code !== code && Promise.reject(error);

export function keyRemoval(key) {
  const [path, txn] = [scoped("get"), scoped("v1/txn")];
  const read = async () => (await readKey(key, null, path)) ?? gone("The key does not exist.");
  const apply = async (shown) => {
    const compare = shown ? [isAt(key, shown.mod_revision)] : [];
    const { succeeded, results, revision } = await request("POST", txn, {}, { compare, success: [{ op: "delete", ...keyField(key) }] });
    return succeeded && results[0].deleted && { revision };
  };
  return { read, apply };
}

/** The result has the `count` of the deleted keys, and the `revision` of the delete. */
export function folderRemoval(prefix) {
  const [list, txn, range] = [scoped("v1/kv"), scoped("v1/txn"), keyField(prefix, "prefix")];
  const read = async () => {
    const { kvs, count, revision } = await get(list, { prefix, keys_only: true, limit: NAMES_AT_ONCE });
    if (!count) return gone("The folder has no keys.");
    const create_revision = Math.min(...kvs.map((record) => record.create_revision));
    return { names: kvs.map(({ key }) => key), leased: kvs.filter(({ lease }) => lease).length, count, revision, create_revision };
  };
  const apply = async (shown) => {
    const compare = shown ? [{ ...range, target: "mod_revision", op: "<", value: shown.revision + 1 }] : [];
    const { succeeded, results, revision } = await request("POST", txn, {}, { compare, success: [{ op: "delete", ...range }] });
    return succeeded && results[0].deleted > 0 && { count: results[0].deleted, revision };
  };
  return { read, apply };
}

export function leaseRemoval(lease) {
  const path = scoped(`v1/leases/${lease}`);
  const read = () => get(path, { limit: NAMES_AT_ONCE }).then(({ keys, count, may_revoke }) => (may_revoke === false ? gone("You may not revoke this lease.") : { keys, count }));
  return { read, apply: () => request("DELETE", path) };
}

/** The facts name the holder, and in `next` the first waiter, if there is one. */
export function lockRemoval(name) {
  const path = scoped(`v1/locks/${encodeURIComponent(name)}`);
  const read = async () => {
    const { token, lease, label, waiters = [] } = await get(path);
    return token ? { token, lease, label, next: waiters.slice(0, 1) } : gone("The lock has no holder.");
  };
  // Always by token: a browser that repeats a forced release would release the next holder too.
  const apply = async (shown) => request("DELETE", path, { token: (shown ?? (await read())).token }).then(({ released }) => released, falseFor("lock_not_held"));
  return { read, apply };
}

/** @param kind `user` or `role`. */
export function accountRemoval(kind, name) {
  const path = accountPath(kind, name);
  return { read: () => get(path), apply: () => request("DELETE", path) };
}

/** The node checks that a namespace is still empty if it was shown so. */
export function namespaceRemoval(name) {
  const path = accountPath("namespace", name);
  const read = () => get(path).then(({ keys, bytes, leases, locks }) => ({ keys, size: bytes, leases, locks }));
  const hasContent = (facts) => Object.values(facts).some(Boolean);
  // Roles with rights in it are a conflict too.
  const falseIfFilled = async (error) => (error.code === "conflict" && hasContent(await read()) ? false : Promise.reject(error));
  const apply = (shown) => (!shown || hasContent(shown) ? request("DELETE", path, { force: true }) : request("DELETE", path).catch(falseIfFilled));
  return { read, apply };
}

/** A token never changes. */
export const tokenRemoval = (id) => ({ read: async () => ({}), apply: () => request("DELETE", accountPath("token", id)) });

/**
 * Watch keys until the returned function is called. The page reconnects, since a browser gives up after a proxy's error.
 *
 * @param onEvent called with the type of each event, such as `put`, and its document. The type `lost` says that no events
 *   arrive until the next `progress`, perhaps with an `error`. In the document, `next` is the revision at which to resume, and `isLate` says that
 *   the change was made before this connection.
 */
export function watch({ from_revision: next, ...query }, onEvent) {
  const path = scoped("v1/watch");
  let source, timer, isStopped, wasLost;
  const schedule = (call, ms) => (clearTimeout(timer), (timer = setTimeout(call, ms)));
  const poll = () => get(path, { ...query, poll: 0 }); // unlike a stream, it reports why it is refused
  const silent = () => (onEvent("lost", { next }), schedule(lost, TIMEOUT_MS), poll().catch(lost));
  const open = async () => {
    const present = next || wasLost ? (await poll()).revision : 0;
    if (isStopped) return;
    if (next > present + 1) onEvent("compacted", { next: (next = present + 1) }); // a restored cluster has an earlier revision
    source = new EventSource(urlOf(path, { ...query, from_revision: next, progress: PROGRESS_SECONDS }));
    source.onerror = () => lost();
    schedule(silent, SILENCE_MS);
    for (const type of ["put", "delete", "progress", "compacted"])
      source.addEventListener(type, ({ data, lastEventId }) => {
        const found = JSON.parse(data, withExactKeys);
        next = found.compact_revision ?? (lastEventId ? Number(lastEventId) + 1 : next);
        onEvent(type, { ...found, next, isLate: found.kv?.mod_revision <= present });
        if (type === "compacted") reopen(0);
        else schedule(silent, SILENCE_MS);
      });
  };
  const reopen = (ms) => (source?.close(), schedule(() => open().catch(lost), ms));
  const lost = (error) => isStopped || ((wasLost = true), reopen(RECONNECT_MS), onEvent("lost", { next, error }));
  open().catch(lost);
  return () => ((isStopped = true), clearTimeout(timer), source?.close());
}
