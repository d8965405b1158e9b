// Locks, semaphores and elections: who holds them, since when, until when, and who waits.

import { linkTo } from "./address.js";
import { lockRemoval, readKeys, readLocks } from "./api.js";
import { confirmed } from "./confirmation.js";
import { duration, number } from "./format.js";
import { PAGE_LENGTH, usePages, useRepeated } from "./live.js";
import { queryOf, restOf, useRange } from "./rights.js";
import { Empty, Failure, Pager, Table, Text } from "./widgets.js";
import { html } from "./vendor/preact.js";

const ELECTIONS = "elections/"; // an election is the lock of this name, with a key that has the leader's value
const PLACE = /^(.+)\.semaphore\/[0-9a-f]{16}$/s; // each holder and waiter of a semaphore has a lock and a key of such a name
const LOCKS_AT_ONCE = 1000;
const SHOWN_WAITERS = 10; // of a semaphore, as the node lists for a lock

/** Return the row of a semaphore; null if the user may not read its queue, or if that has no keys. */
async function readSemaphore(name, rights) {
  const prefix = `${name}.semaphore/`;
  if (!["read", "lock"].every((right) => rights.allows(right, { prefix }))) return null;
  const { kvs } = await readKeys({ prefix });
  const locks = new Map();
  for (let token; token !== null; ) {
    const page = await readLocks({ prefix, limit: LOCKS_AT_ONCE, continue: token });
    for (const lock of page.locks) locks.set(lock.name, lock);
    token = page.continue;
  }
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

/** Return the records of the leaders on one page of locks, by the names of the locks. */
async function readLeaders(locks, rights, { keys_only } = {}) {
  const names = locks.map(({ name }) => name).filter((name) => name.startsWith(ELECTIONS));
  const range = { start: names[0], end: `${names.at(-1)}\0` };
  if (!names.length || !rights.allows("read", range)) return {};
  const { kvs } = await readKeys({ ...range, keys_only, limit: 4 * PAGE_LENGTH });
  return Object.fromEntries(kvs.map((record) => [record.key, record]));
}

const isElection = (lock) => lock.name.startsWith(ELECTIONS);

const Waiter = ({ label }) => (label ? html`<${Text} value=${label} />` : html`<span class="note">a client without a label</span>`);

const queue = ({ waiting, waiters = [] }) => html`
  <ol class="waiters">${waiters.map((label) => html`<li><${Waiter} label=${label} /></li>`)}</ol>
  ${waiting ? waiting > waiters.length && html`<p class="note">and ${number(waiting - waiters.length)} more</p>` : "none"}
`;

export function Locks({ rights }) {
  const [range, choice] = useRange(rights.ranges("lock"));
  return html`
    <div class="detail-head"><h1>Locks, semaphores and elections</h1>${choice}</div>
    <${LockList} key=${JSON.stringify(range)} range=${range} rights=${rights} />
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
    return html`<div class="holder">${texts.map((text) => html`<${Text} value=${text} />, `)}<a href=${linkTo("leases", String(lease))}>lease ${lease}</a></div>`;
  };
  const slots = (row) =>
    row.holders.map(
      (lock) => html`
        <div key=${lock.name} class="slot">
          ${holder(lock)}
          <button type="button" class="quiet danger" aria-label="Release the slot of lease ${lock.lease}" onClick=${() => release(lock, row)}>Release</button>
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
    ["Action", (row) => !row.holders && html`<button type="button" class="danger" onClick=${() => release(row, row)}>Release</button>`, "action"],
  ];
  return html`
    <${Failure} error=${pages.error} />
    ${pages.data && !locks.length && !pages.next && !pages.previous && html`<${Empty} title="Nothing is locked${range.prefix === "" ? "" : " in this range"}">Clients acquire a lock with <code>POST /v1/locks/NAME</code>, and campaign with <code>POST /v1/elections/NAME</code>.</${Empty}>`}
    ${locks.length > 0 && html`<${Table} columns=${columns} rows=${locks} keyOf=${({ name }) => name} />`}
    <${Pager} pages=${pages} />
  `;
}
