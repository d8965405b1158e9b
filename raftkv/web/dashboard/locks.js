// Locks, semaphores and elections: who holds them, since when, until when, and who waits.

import { linkTo, place, setFilters } from "./address.js";
import { lockRemoval, readKeys, readLocks } from "./api.js";
import { rawOf } from "./binary_keys.js";
import { confirmed } from "./confirmation.js";
import { duration, number, plural } from "./format.js";
import { PAGE_LENGTH, usePages, useRepeated } from "./live.js";
import { chosenRange, queryOf, restOf } from "./rights.js";
import { Empty, Failure, Names, Pager, Table, Text } from "./widgets.js";
import { html } from "./vendor/preact.js";

const ELECTIONS = "elections/"; // an election is the lock of this name, with a key that has the leader's value
const PLACE = /^(.+)\.semaphore\/[0-9a-f]{16}$/s; // each holder and waiter of a semaphore has a lock and a key of such a name
const LOCKS_AT_ONCE = 1000;
const MAX_GROUPED = 5000; // locks, in the list by holder
const SHOWN_WAITERS = 10; // of a semaphore, as the node lists for a lock

/** Return the first `most` locks of a range as one page. */
async function readAllLocks(query, most = Infinity) {
  const page = await readLocks({ ...query, limit: LOCKS_AT_ONCE });
  if (!page.continue || most <= LOCKS_AT_ONCE) return page;
  const rest = await readAllLocks({ ...query, continue: page.continue }, most - LOCKS_AT_ONCE);
  return { ...rest, locks: [...page.locks, ...rest.locks] };
}

/** Return the row of a semaphore; null if the user may not read its queue, or if that has no keys. */
async function readSemaphore(name, rights) {
  const prefix = `${name}.semaphore/`;
  if (!["read", "lock"].every((right) => rights.allows(right, { prefix }))) return null;
  const { kvs } = await readKeys({ prefix });
  const locks = new Map((await readAllLocks({ prefix })).locks.map((lock) => [lock.name, lock]));
  const queue = kvs.filter(({ key, value }) => locks.get(key)?.token && /^[1-9]\d*$/.test(value));
  if (!queue.length) return null;
  queue.sort((one, other) => one.create_revision - other.create_revision);
  const limit = Number(queue[0].value);
  const holders = queue.slice(0, limit).map(({ key }) => locks.get(key));
  const waiters = queue.slice(limit, limit + SHOWN_WAITERS).map(({ key }) => locks.get(key).label);
  return { name: prefix, title: name, limit, holders, waiters, waiting: queue.length - holders.length };
}

/** Return a page of rows, in which the locks of each semaphore are one. */
async function readRows({ continue: start, ...query }, rights) {
  const page = await readLocks({ ...(start ? restOf(query, start) : query), limit: query.limit });
  const rows = new Map();
  const semaphores = new Map();
  let next = null;
  for (const lock of page.locks) {
    const name = lock.name.match(PLACE)?.[1];
    if (name && !semaphores.has(name)) semaphores.set(name, await readSemaphore(name, rights));
    const row = semaphores.get(name) ?? lock;
    if (row.holders || row.token) rows.set(row.name, row);
    next = row.holders ? `${row.name}g` : `${lock.name}\0`; // after all places of the semaphore
  }
  const hasMore = page.continue && (await readLocks({ ...restOf(query, next), limit: 1 })).locks.length > 0;
  return { rows: [...rows.values()], continue: hasMore ? next : null };
}

/** Return the records of the leaders on one page of locks, by the names of the locks. Each read starts at a leader, and so skips other keys. */
async function readLeaders(locks, rights, { keys_only } = {}) {
  const found = {};
  let names = locks.filter(isElection).map(({ name }) => name).filter((key) => rights.allows("read", { key }));
  while (names.length) {
    const upTo = (name) => ({ start: names[0], end: `${name}\0` });
    const last = names.findLast((name) => rights.allows("read", upTo(name)));
    const page = await readKeys({ ...upTo(last), keys_only, limit: 4 * PAGE_LENGTH });
    for (const record of page.kvs) if (names.includes(record.key)) found[record.key] = record;
    names = names.filter((name) => rawOf(name) > rawOf(page.continue ? page.kvs.at(-1).key : last));
  }
  return found;
}

const isElection = (lock) => lock.name.startsWith(ELECTIONS);

const Waiter = ({ label }) => (label ? html`<${Text} value=${label} />` : html`<span class="note">a client without a label</span>`);

const queue = ({ waiting, waiters = [] }) => html`
  <ol class="waiters">${waiters.map((label) => html`<li><${Waiter} label=${label} /></li>`)}</ol>
  ${waiting ? waiting > waiters.length && html`<p class="note">and ${number(waiting - waiters.length)} more</p>` : "none"}
`;

const leaseLink = (lease) => html`<a href=${linkTo("leases", String(lease))}>lease ${lease}</a>`;

export function Locks({ rights }) {
  const { range, controls, refusal } = chosenRange(rights.ranges("lock"), "locks", "Show locks that start with");
  const by = place().filters.by === "holder" ? "holder" : "name";
  return html`
    <h1>Locks, semaphores and elections</h1>
    <div class="toolbar">
      ${controls}
      <select aria-label="Order" value=${by} onChange=${({ target }) => setFilters({ by: target.value })}><option value="name">By name</option><option value="holder">By holder</option></select>
    </div>
    ${range ? html`<${by === "holder" ? Holders : LockList} key=${JSON.stringify(range)} range=${range} rights=${rights} />` : refusal}
  `;
}

/** The locks of each lease, such as the partitions of a worker. Those with the most locks come first. */
function Holders({ range }) {
  const { data, error } = useRepeated(() => readAllLocks(queryOf(range), MAX_GROUPED), 5, []);
  const held = data?.locks.filter(({ token }) => token) ?? [];
  const rows = [...Map.groupBy(held, ({ lease }) => lease).values()].sort((one, other) => other.length - one.length);
  const namesOf = (locks) => locks.map(({ name }) => name).sort(new Intl.Collator("en", { numeric: true }).compare);
  const names = (locks) => html`<details open=${locks.length <= 3}><summary>${plural(locks.length, "lock")}</summary><${Names} names=${namesOf(locks)} limit=${MAX_GROUPED} /></details>`;
  const columns = [["Holder", ([lock]) => html`<div><${Waiter} label=${lock.label} />, ${leaseLink(lock.lease)}</div>`], ["Holds", names, "held"]];
  return html`
    <${Failure} error=${error} />
    ${data && html`<p class="note">${plural(held.length, "lock")} with ${plural(rows.length, "holder")}${(data.continue || rows.length > PAGE_LENGTH) && ". This is only a part; type the start of a name to narrow it"}.</p>`}
    ${rows.length > 0 && html`<${Table} columns=${columns} rows=${rows.slice(0, PAGE_LENGTH)} keyOf=${([{ lease }]) => lease} />`}
  `;
}

function LockList({ range, rights }) {
  const pages = usePages((query) => readRows(query, rights), queryOf(range), 2, { isEmpty: ({ rows }) => !rows.length });
  const locks = pages.data?.rows ?? [];
  // Values may be large, so they are read only when their revisions have changed.
  const versions = useRepeated(() => readLeaders(locks, rights, { keys_only: true }), 2, [locks.map(({ name, token }) => `${name} ${token}`).join("\n")]);
  const values = useRepeated(() => readLeaders(locks, rights), 0, [JSON.stringify(versions.data)]);
  const leaders = !versions.error && !values.error && values.data;
  const release = (lock, row) => {
    const describe = ({ label, lease, next }) => html`
      <p>The holder of <${Text} value=${row.title ?? row.name} /> is ${label ? html`<${Text} value=${label} />, with` : "the client with"} lease ${lease}.</p>
      <p>It is not notified, and may go on as if it still held it.</p>
      ${row.holders ? html`<p>If clients wait, the first one gets the slot.</p>` : next.map((one) => html`<p>The next holder is <${Waiter} label=${one} />.</p>`)}
    `;
    const title = isElection(lock) ? "End this leadership?" : `Release this ${row.holders ? "slot" : "lock"}?`;
    confirmed(lockRemoval(lock.name), { title, action: "Release", describe, report: () => "Released.", onChanged: pages.reload });
  };
  const holder = ({ name, lease, label }) => {
    const value = leaders?.[name]?.lease === lease && leaders[name].value; // another client may have replaced the key
    const texts = [label, value && value.slice(0, 100)].filter(Boolean);
    return html`<div class="holder">${texts.map((text) => html`<${Text} value=${text} />, `)}${leaseLink(lease)}</div>`;
  };
  const mayRelease = ({ name }, hasKey) => !hasKey || rights.allows("write", { key: name }); // a release deletes that key
  const slots = (row) =>
    row.holders.map(
      (lock) => html`
        <div key=${lock.name} class="slot">
          ${holder(lock)}
          ${mayRelease(lock, true) && html`<button type="button" class="quiet danger" aria-label="Release the slot of lease ${lock.lease}" onClick=${() => release(lock, row)}>Release</button>`}
        </div>
      `,
    );
  const kind = (row) => (row.holders ? `semaphore, ${number(row.holders.length)} of ${number(row.limit)} held` : isElection(row) ? "election" : "lock");
  const columns = [
    ["Name", (row) => html`<${Text} value=${row.title ?? row.name.slice(isElection(row) ? ELECTIONS.length : 0)} />`],
    ["Kind", kind],
    ["Holder", (row) => (row.holders ? slots(row) : holder(row))],
    ["Held for", ({ held, held_is_minimum }) => (held_is_minimum ? `at least ${duration(held)}` : duration(held)), "numeric"],
    ["Expires in", ({ remaining }) => duration(remaining), "numeric"],
    ["Waiting", queue],
    ["Action", (row) => !row.holders && mayRelease(row, isElection(row)) && html`<button type="button" class="danger" onClick=${() => release(row, row)}>Release</button>`, "action"],
  ];
  return html`
    <${Failure} error=${pages.error} />
    ${pages.data && !locks.length && !pages.next && !pages.previous && html`<${Empty} title="Nothing is locked${range.prefix === "" ? "" : " in this range"}">Clients acquire a lock with <code>POST /v1/locks/NAME</code>, and campaign with <code>POST /v1/elections/NAME</code>. The lock of an election is named <code>elections/NAME</code>.</${Empty}>`}
    ${locks.length > 0 && html`<${Table} columns=${columns} rows=${locks} keyOf=${({ name }) => name} />`}
    <${Pager} pages=${pages} />
  `;
}
