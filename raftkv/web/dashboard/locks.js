// Locks and elections: who holds them, since when, and until when.

import { linkTo } from "./address.js";
import { readKeys, readLocks, releaseLock } from "./api.js";
import { duration, number } from "./format.js";
import { PAGE_LENGTH, useAction, usePages, useRepeated } from "./live.js";
import { queryOf, useRange } from "./rights.js";
import { ask, Empty, Failure, Pager, say, Table, Text } from "./widgets.js";
import { html } from "./vendor/preact.js";

const ELECTIONS = "elections/"; // an election is the lock of this name, with a key that has the leader's value

/** Return the values of the leaders on one page of locks, by the names of the locks. */
async function readLeaders(locks, rights) {
  const names = locks.map(({ name }) => name).filter((name) => name.startsWith(ELECTIONS));
  const range = { start: names[0], end: `${names.at(-1)}\0` };
  if (!names.length || !rights.allows("read", range)) return {};
  const { kvs } = await readKeys({ ...range, limit: 4 * PAGE_LENGTH });
  return Object.fromEntries(kvs.map((record) => [record.key, record]));
}

const isElection = (lock) => lock.name.startsWith(ELECTIONS);

export function Locks({ rights }) {
  const [range, choice] = useRange(rights.ranges("lock"));
  return html`
    <div class="detail-head"><h1>Locks and elections</h1>${choice}</div>
    <${LockList} key=${JSON.stringify(range)} range=${range} rights=${rights} />
  `;
}

function LockList({ range, rights }) {
  const pages = usePages(readLocks, queryOf(range), 2);
  const locks = pages.data?.locks.filter((lock) => lock.token) ?? [];
  const leaders = useRepeated(() => readLeaders(locks, rights), 0, [locks.map(({ name, token }) => `${name} ${token}`).join("\n")]).data;
  const { run, error } = useAction();
  const release = async (lock) => {
    const text = html`The holder of <${Text} value=${lock.name} /> is not notified, and may go on as if it still held it. ${lock.waiting > 0 && "The next client in the queue gets it."}`;
    if (!(await ask(isElection(lock) ? "End this leadership?" : "Release this lock?", text, "Release"))) return;
    await releaseLock(lock.name, lock.token);
    say("Released.");
    pages.reload();
  };
  const holder = ({ name, lease, label }) => {
    const value = leaders?.[name]?.lease === lease && leaders[name].value; // another client may have replaced the key
    const texts = [label, value && value.slice(0, 100)].filter(Boolean);
    return html`<div class="holder">${texts.map((text) => html`<${Text} value=${text} />, `)}<a href=${linkTo("leases")}>lease ${lease}</a></div>`;
  };
  const columns = [
    ["Name", (lock) => html`<${Text} value=${lock.name.slice(isElection(lock) ? ELECTIONS.length : 0)} />`],
    ["Kind", (lock) => (isElection(lock) ? "election" : "lock")],
    ["Holder", holder],
    ["Held for", ({ held }) => duration(held), "numeric"],
    ["Expires in", ({ remaining }) => duration(remaining), "numeric"],
    ["Waiting", ({ waiting }) => number(waiting), "numeric"],
    ["Action", (lock) => html`<button type="button" class="danger" onClick=${() => run(() => release(lock))}>Release</button>`, "action"],
  ];
  return html`
    <${Failure} error=${error ?? pages.error} />
    ${pages.data && !locks.length && html`<${Empty} title="Nothing is locked">Clients acquire a lock with <code>POST /v1/locks/NAME</code>, and campaign with <code>POST /v1/elections/NAME</code>.</${Empty}>`}
    ${locks.length > 0 && html`<${Table} columns=${columns} rows=${locks} keyOf=${({ name }) => name} />`}
    <${Pager} pages=${pages} />
  `;
}
