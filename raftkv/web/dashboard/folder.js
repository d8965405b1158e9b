// A folder: all keys below it with the start of their values, one page at a time.

import { linkTo } from "./address.js";
import { folderRemoval, readKeys, readRecords, searchMissingKeys } from "./api.js";
import { confirmed } from "./confirmation.js";
import { Copy } from "./copy_form.js";
import { bytes, number, plural } from "./format.js";
import { useAction, usePages, useSearch } from "./live.js";
import { useManagedNotice } from "./managed.js";
import { RestoreCommand } from "./shell_commands.js";
import { bytesOf } from "./values.js";
import { Failure, Message, Names, Pager, Path, sinceCompaction, Table, Text } from "./widgets.js";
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
  const columns = [
    ["Key", ({ key }) => html`<a href=${linkTo("keys", key)}><${Text} value=${key.slice(prefix.length) || "(the folder's own key)"} /></a>`],
    ["Value", ({ text, note = "not read" }) => (text ? html`<code><${Text} value=${text} /></code>` : html`<span class="note">${note}</span>`)],
    ["Size", ({ size, lease }) => html`${lease && html`<span class="badge">lease</span>`} ${size >= 0 && bytes(size)}`, "numeric"],
  ];
  return html`
    <${Failure} error=${error} />
    ${unread > 0 && !isRunning && html`<p><button type="button" onClick=${() => (setAsked(true), setError(null))}>Read ${plural(unread, "more value")}</button></p>`}
    <div class="folder-keys"><${Table} columns=${columns} rows=${kvs.map((kv, place) => ({ ...kv, ...starts[place] }))} keyOf=${({ key }) => key} /></div>
  `;
}

/** A delete with the command that undoes it, or the reason why the search has none. */
function Undo({ prefix, isContinued, revision, names, existing, isPartial, isTooLong, compacted }) {
  if (isTooLong) return html`<p class="note">The history is too long to search all of it at once.</p>`;
  if (!names) return html`<p class="note">The history has no ${isContinued && "further "}deleted key of this folder that is still missing and had no lease.${sinceCompaction(compacted)}</p>`;
  return html`
    <${Message} kind="warning">
      <p>Revision ${number(revision)} deleted ${isPartial && "at least "}${plural(names.length, "key that is", "keys that are")} still missing:</p>
      <${Names} names=${names} count=${names.length} />
      ${existing.length > 0 &&
      html`<p>It also deleted ${isPartial && "at least "}${plural(existing.length, "key that exists", "keys that exist")} again. The command sets such a key only if it is missing by then:</p>
        <${Names} names=${existing} count=${existing.length} />`}
      <p>Until the next compaction, this command undoes that delete, except for keys that had a lease.</p>
      <${RestoreCommand} prefix=${prefix} revision=${revision} />
    </${Message}>
  `;
}

/** @param deletedAt the revision at which this page has deleted the folder. */
function MissingKeys({ prefix, deletedAt }) {
  const { data, error, next, isContinued } = useSearch((search) => searchMissingKeys(search, prefix, deletedAt), [deletedAt]);
  // During a search the button stays, and keeps the focus.
  return html`
    ${data ? html`<${Undo} prefix=${prefix} isContinued=${isContinued} ...${data} />` : error ? html`<${Failure} error=${error} />` : html`<p class="note">Searching the history…</p>`}
    ${(next || (isContinued && !data)) && html`<p key="more"><button type="button" aria-disabled=${!next} onClick=${next}>Find more deleted keys</button></p>`}
  `;
}

/** @param offersWayBack whether to search the history: at once for an empty or deleted folder, and else on a click. */
function Contents({ prefix, offersWayBack, deletedAt, onRefresh }) {
  const [isAsked, setAsked] = useState(false);
  const pages = usePages(readKeys, { prefix, keys_only: true }, 0);
  const at = useMemo(() => pages.at, [pages.data?.revision]); // later pages have the revision of the first one
  const searches = isAsked || pages.data?.count === 0 || deletedAt > 0;
  useEffect(() => setAsked(searches), [searches]); // the search keeps its place after an undo
  if (pages.error) return html`<${Failure} error=${pages.error} />`;
  if (!pages.data) return html`<p class="note">Reading…</p>`;
  const { kvs, count } = pages.data;
  return html`
    <p class="note">
      ${plural(count, "key")}, read at ${new Date(at).toLocaleTimeString("en-GB")}${" "}
      <button type="button" class="quiet" onClick=${onRefresh}>Refresh</button>
      ${offersWayBack && !searches && html`<button type="button" class="quiet" onClick=${() => setAsked(true)}>Find deleted keys</button>`}
    </p>
    ${offersWayBack && searches && html`<${MissingKeys} prefix=${prefix} deletedAt=${deletedAt} />`}
    ${count > 0 && html`<${Rows} key=${pages.at} prefix=${prefix} kvs=${kvs} />`}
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
  return html`
    <div class="detail-head">
      <${Path} name=${prefix} rights=${rights} />
      ${prefix &&
      html`<div class="actions">
        ${rights.has("write") && html`<${Copy} range=${{ prefix }} onChanged=${onChanged} />`}
        ${mayWrite && html`<button type="button" class="danger" disabled=${isBusy} onClick=${() => run(remove)}>Delete</button>`}
      </div>`}
    </div>
    ${managed}
    <${Contents} key=${refreshes} prefix=${prefix} offersWayBack=${mayWrite} deletedAt=${deletedAt} onRefresh=${onChanged} />
  `;
}
