// A folder: all keys below it with the start of their values, one page at a time.

import { linkTo, VISITED } from "./address.js";
import { folderRemoval, readKeys, readRecords, searchMissingKeys } from "./api.js";
import { confirmed } from "./confirmation.js";
import { Copy } from "./copy_form.js";
import { bytes, number, plural } from "./format.js";
import { Progress, Written } from "./key.js";
import { maySucceedLater, useAction, usePages, useRetry, useSearch } from "./live.js";
import { useManagedNotice } from "./managed.js";
import { RestoreCommand } from "./shell_commands.js";
import { bytesOf } from "./values.js";
import { Failure, keyLink, Message, Names, Pager, Path, sinceCompaction, Table, Text } from "./widgets.js";
import { html, useEffect, useMemo, useState } from "./vendor/preact.js";

const UNASKED_BYTES = 2_000_000; // of values on a page
const VALUES_AT_ONCE = 10;
const SHOWN_CHARACTERS = 120;

function startOf(record) {
  if (!record) return { note: "deleted", size: 0 };
  const { value } = record;
  const text = value?.length > SHOWN_CHARACTERS ? `${value.slice(0, SHOWN_CHARACTERS).toWellFormed()}…` : value;
  return { text, note: value === undefined ? "binary" : "empty", size: bytesOf(record).length };
}

/** Return the starts of values with some more. A node cannot list sizes, so the largest value so far decides how many. */
async function advance(starts, kvs, leftBytes) {
  const count = starts.length ? Math.floor(leftBytes / Math.max(1, ...starts.map(({ size }) => size))) : 1;
  const keys = kvs.slice(starts.length, starts.length + Math.max(1, Math.min(count, VALUES_AT_ONCE))).map(({ key }) => key);
  const records = await readRecords(keys).catch((error) => (error.isTooLarge ? readRecords(keys.slice(0, 1)) : Promise.reject(error)));
  return [...starts, ...records.map(startOf)];
}

function Rows({ prefix, kvs }) {
  const [starts, setStarts] = useState([]);
  const [isAsked, setAsked] = useState(false);
  const [error, setError] = useState(null);
  const leftBytes = UNASKED_BYTES - (isAsked ? 0 : starts.reduce((sum, { size }) => sum + size, 0));
  const unread = kvs.length - starts.length;
  const isRunning = unread > 0 && leftBytes > 0 && !error;
  useEffect(() => {
    if (isRunning) advance(starts, kvs, leftBytes).then(setStarts, setError);
  }, [starts, isRunning]);
  useRetry(error, () => setError(null));
  const columns = [
    ["Key", ({ key }) => html`<a href=${linkTo("keys", key)}><${Text} value=${key.slice(prefix.length) || "(the folder's own key)"} /></a>`],
    ["Value", ({ text, note = "not read" }) => (text ? html`<code><${Text} value=${text} /></code>` : html`<span class="note">${note}</span>`)],
    ["Size", ({ size, lease }) => html`${lease && html`<span class="badge">lease</span>`} ${size >= 0 && bytes(size)}`, "numeric"],
  ];
  return html`
    <${Failure} error=${error} />
    ${unread > 0 && !isRunning && html`<p><button type="button" onClick=${() => (setAsked(true), setError(null))}>Read ${plural(unread, "more value")}</button></p>`}
    <div class="folder-keys"><${Table} columns=${columns} rows=${kvs.map((kv, place) => ({ ...kv, ...starts[place] }))} keyOf=${({ key }) => key} widthRem=${23} /></div>
  `;
}

/** A delete with the command that undoes it, or the reason why the search has none. */
function Undo({ prefix, mayAudit, isContinued, revision, names, older, existing, isPartial, compacted }) {
  if (!names) return html`<p class="note">The history has no ${isContinued && "further "}deleted key of this folder that is still missing and had no lease.${sinceCompaction(compacted)}</p>`;
  if (!names.length && !older.length)
    return html`<p>The delete at revision ${number(revision)} ${existing.length ? "needs no undo: its keys without a lease exist again" : "has no undo, since its keys had a lease"}.</p>`;
  const groups = [
    [names, "is", "are", "still missing:"],
    [older, "has", "have", "a newer delete too. If such a key is still missing, the command restores this older value:"],
    [existing, "exists", "exist", "again. The command sets such a key only if it is missing by then:"],
  ].filter(([keys]) => keys.length);
  const group = ([keys, one, many, rest], place) => html`
    <p>${place ? "It also" : `Revision ${number(revision)}`} deleted ${isPartial && "at least "}${plural(keys.length, `key that ${one}`, `keys that ${many}`)} ${rest}</p>
    <${Names} names=${keys} show=${keyLink} />
  `;
  return html`
    <${Message} kind="warning">
      ${mayAudit && html`<${Written} key=${revision} revision=${revision} />`} ${groups.map(group)}
      <p>Until the next compaction, this command undoes that delete, except for keys that had a lease.</p>
      <${RestoreCommand} prefix=${prefix} revision=${revision} />
    </${Message}>
  `;
}

/**
 * The search of the history, which goes from one delete to the next on a click. Back and a reload return to the same delete,
 * after any that have happened since.
 *
 * @param deletedAt the revision at which this page has deleted the folder. Then, or if it `isEmpty`, the search needs no first click.
 */
function MissingKeys({ prefix, deletedAt, isEmpty, mayAudit }) {
  const [asked, ask] = useState(VISITED.get("deletes") ?? (isEmpty || deletedAt ? { known: deletedAt } : null));
  const withOlder = asked?.withOlder;
  const { data, error, next, end, isContinued } = useSearch(async (search) => asked && searchMissingKeys(search, prefix, asked), [asked]);
  const remember = (resumed) => VISITED.set("deletes", { resumed, newest: Math.max(resumed, VISITED.get("deletes")?.newest ?? 0), withOlder });
  useMemo(() => data?.revision && remember(data.revision), [data]); // an effect could come after a click on a name
  const isBusy = Boolean(asked) && !data && (!error || maySucceedLater(error));
  const result = () => {
    if (error) return html`<${Failure} error=${error} />`;
    if (!data || data.isTooLong) return html`<${Progress} end=${end} ...${data} />`;
    return html`<${Undo} prefix=${prefix} mayAudit=${mayAudit} isContinued=${isContinued || asked.resumed > 0} ...${data} />`;
  };
  // One button has all steps, and so keeps the focus.
  return html`
    <div class="toolbar">
      <button type="button" aria-disabled=${isBusy} onClick=${next ?? (() => isBusy || ask({ withOlder }))}>${!asked ? "Find deleted keys" : isBusy ? "Searching…" : next ? "Find more deleted keys" : "Search again"}</button>
      ${asked && html`<label><input type="checkbox" checked=${withOlder} onChange=${({ target }) => ask({ withOlder: target.checked })} /> Include older deletes of each key</label>`}
    </div>
    ${asked && result()}
  `;
}

/** @param search returns what stands above the keys, and is given whether there are none. */
function Contents({ prefix, onRefresh, search }) {
  const pages = usePages(readKeys, { prefix, keys_only: true }, 0);
  const at = useMemo(() => pages.at, [pages.data?.revision]); // later pages have the revision of the first one
  if (!pages.data) return pages.error ? html`<${Failure} error=${pages.error} />` : html`<p class="note">Reading…</p>`;
  const { kvs, count } = pages.data;
  return html`
    <p class="note">
      ${plural(count, "key")}, read at ${new Date(at).toLocaleTimeString("en-GB")}${" "}
      <button type="button" class="quiet" onClick=${onRefresh}>Refresh</button>
    </p>
    ${search(count === 0)}
    <${Failure} error=${pages.error} />
    ${count > 0 && !pages.error && html`<${Rows} key=${pages.at} prefix=${prefix} kvs=${kvs} />`}
    <${Pager} pages=${pages} />
  `;
}

/** @param refreshes counts the calls of `onChanged`. */
export function FolderView({ prefix, rights, refreshes, onChanged }) {
  const { run, isBusy } = useAction();
  const [deletedAt, setDeletedAt] = useState();
  const managed = useManagedNotice({ prefix }, rights, refreshes);
  const mayWrite = rights.allows("write", { prefix });
  const describe = ({ names, count, leased }) => html`
    <p><${Text} value=${prefix} /> is deleted for all clients, with ${plural(count, "key")}:</p>
    <${Names} names=${names} count=${count} />
    ${count > names.length ? html`<p>Keys with a lease cannot be restored.</p>` : leased > 0 && html`<p>${plural(leased, "key has", "keys have")} a lease, and cannot be restored.</p>`}
    ${managed}
  `;
  const report = ({ count }) => `${plural(count, "key was", "keys were")} deleted.`;
  const changed = (result) => (setDeletedAt(result?.revision), onChanged());
  const remove = () => confirmed(folderRemoval(prefix), { title: "Delete this folder?", action: "Delete", describe, report, onChanged: changed });
  const search = (isEmpty) => mayWrite && html`<${MissingKeys} prefix=${prefix} deletedAt=${deletedAt} isEmpty=${isEmpty} mayAudit=${rights.has("admin")} />`;
  return html`
    <div class="detail-head">
      <${Path} name=${prefix} rights=${rights} />
      ${prefix &&
      html`<div class="actions">
        ${rights.has("write") && html`<${Copy} range=${{ prefix }} rights=${rights} onChanged=${onChanged} />`}
        ${mayWrite && html`<button type="button" class="danger" disabled=${isBusy} onClick=${() => run(remove)}>Delete</button>`}
      </div>`}
    </div>
    ${managed}
    <${Contents} key=${refreshes} prefix=${prefix} search=${search} onRefresh=${onChanged} />
  `;
}
