// The keys as a tree. Each open folder shows one page, so neither a request nor the page grows with the number of keys.

import { linkTo, place, setFilters, VISITED } from "./address.js";
import { readKeys } from "./api.js";
import { FolderView } from "./folder.js";
import { plural } from "./format.js";
import { KeyView, NewKey } from "./key.js";
import { Matches } from "./key_search.js";
import { usePages } from "./live.js";
import { narrowed, queryOf } from "./rights.js";
import { Empty, Failure, Pager, Text } from "./widgets.js";
import { html, useEffect, useMemo, useRef, useState } from "./vendor/preact.js";

/**
 * One level of the tree.
 *
 * @param range of its keys; `parent` is the prefix that is not repeated in their names.
 * @param tree what all levels share: the selected key or folder, the open folders, and the page of each list.
 */
function Level({ range, parent, tree }) {
  const { prefix } = range; // without one, a folder could extend beyond the range
  const pages = usePages(readKeys, { ...queryOf(range), delimiter: prefix === undefined ? null : "/", keys_only: true }, 0, { visited: tree.pages });
  if (pages.error) return html`<${Failure} error=${pages.error} />`;
  if (!pages.data) return html`<p class="note">Reading…</p>`;
  const { folders = [], kvs, count } = pages.data;
  if (!count && prefix === undefined) return null;
  if (!count) return html`<p class="note">${prefix ? html`No key starts with <${Text} value=${prefix} />` : "There are no keys."}</p>`;
  const label = (name) => html`<${Text} value=${name.slice(parent.length) || "(the folder's own key)"} />`;
  return html`
    <ul>
      ${folders.map((name) => html`<li key=${name}><${Folder} name=${name} label=${label(name)} tree=${tree} /></li>`)}
      ${kvs.map(
        ({ key }) => html`
          <li key=${`key ${key}`}>
            <a href=${linkTo("keys", key)} aria-current=${key === tree.selected ? "true" : undefined}>${label(key)}</a>
          </li>
        `,
      )}
    </ul>
    <${Pager} pages=${pages} />
    ${(pages.next || pages.previous) && html`<p class="note">${plural(count, "key")} in all</p>`}
  `;
}

function Folder({ name, label, tree }) {
  const [isOpen, setOpen] = useState(tree.open.has(name));
  useEffect(() => tree.selected?.startsWith(name) && setOpen(true), [tree.selected]);
  const toggled = ({ target }) => {
    setOpen(target.open);
    tree.open[target.open ? "add" : "delete"](name);
  };
  return html`
    <details open=${isOpen} onToggle=${toggled}>
      <summary>${label}</summary>
      ${isOpen && html`<${Level} range=${{ prefix: name }} parent=${name} tree=${tree} />`}
    </details>
    <a class="open" href=${linkTo("folder", name)} aria-label="Open ${name}" aria-current=${name === tree.folder ? "true" : undefined}>Open</a>
  `;
}

const STOPS = "summary, a:not(.open), .pager button:enabled";

/** Focus the first folder or key below an element, as soon as there is one; return a function that stops waiting. */
function focusFirst(levels) {
  const observer = new MutationObserver(look);
  function look() {
    const first = levels.querySelector(STOPS);
    if (first) observer.disconnect();
    first?.focus();
  }
  observer.observe(levels, { childList: true, subtree: true });
  look();
  return () => observer.disconnect();
}

/** Move between the search and the visible folders and keys with the arrow keys, as in a file manager. */
function moveInTree(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  const folder = event.target.closest("summary")?.parentElement;
  if (step) {
    const stops = [document.getElementById("search"), ...event.currentTarget.querySelectorAll(STOPS)];
    stops[stops.indexOf(event.target) + step]?.focus();
  } else if (event.key === "ArrowRight" && folder) folder.open = true;
  else if (event.key === "ArrowLeft" && folder?.open) folder.open = false;
  else if (event.key === "ArrowLeft") event.target.closest("li")?.parentElement.closest("details")?.querySelector("summary").focus();
  else return;
  event.preventDefault();
}

/** @param item the folder or the key in the address; "" for the root or a new key, undefined for none. */
export function Keys({ item, isFolder, rights }) {
  const [folder, selected] = isFolder ? [item] : [undefined, item];
  const { by, search: typed = "" } = place().filters;
  const isByPrefix = by === "prefix";
  const [wanted, setWanted] = useState(typed);
  const [refreshes, setRefreshes] = useState(0);
  const tree = { open: useRef(new Set()).current, pages: useMemo(() => new Map(), [wanted]), selected, folder };
  const [prefix, part] = isByPrefix ? [wanted.trimEnd(), ""] : ["", wanted.trim() || wanted];
  const roots = rights.ranges("read").flatMap((range) => narrowed(range, prefix) ?? []);
  useEffect(() => {
    const timer = setTimeout(() => setWanted(typed), 250);
    return () => clearTimeout(timer);
  }, [typed]);
  const levels = useRef();
  const [isLeaving, setLeaving] = useState(false); // the search field, when the first result has arrived
  useEffect(() => (isLeaving ? focusFirst(levels.current) : undefined), [isLeaving]);
  const leave = (event) => {
    if (!["Enter", "ArrowDown"].includes(event.key) || event.isComposing) return;
    event.preventDefault();
    setWanted(event.target.value);
    setLeaving(true);
  };
  const filter = (changes) => setFilters(changes, { view: "keys", item }); // after a login, the address may name no view
  const changed = () => (VISITED.set("deletes", undefined), setRefreshes((count) => count + 1));
  return html`
    <h1 class="visually-hidden">Keys</h1>
    <div class="split ${item === undefined ? "" : "has-selection"}">
      <section class="tree" aria-label="All keys">
        <div class="toolbar search">
          <select aria-label="Kind of search" value=${isByPrefix ? "prefix" : "part"} onChange=${({ target }) => filter({ by: target.value })}>
            <option value="part">Contains</option>
            <option value="prefix">Starts with</option>
          </select>
          <input
            id="search"
            type="search"
            placeholder="Search keys"
            aria-label="Show keys that ${isByPrefix ? "start with" : "contain"}"
            autocomplete="off"
            spellcheck=${false}
            value=${typed}
            onInput=${(event) => (filter({ search: event.target.value }), setLeaving(false))}
            onKeyDown=${leave}
            onBlur=${() => setLeaving(false)}
          />
          <button type="button" id="refresh" title="Read the keys again" onClick=${changed}>Refresh</button>
          ${rights.has("write") && html`<a class="button primary" id="new" href=${linkTo("keys", "")}>New key</a>`}
        </div>
        <div class="tree-levels" ref=${levels} onKeyDown=${moveInTree}>
          ${part
            ? html`<${Matches} key=${JSON.stringify([refreshes, roots, part])} ranges=${roots} part=${part} tree=${tree} />`
            : roots.map((range) => html`<${Level} key=${JSON.stringify([refreshes, range])} range=${range} parent="" tree=${tree} />`)}
          ${!roots.length && html`<p class="note">You may not read keys that start with <${Text} value=${prefix} /></p>`}
        </div>
        ${rights.allows("read", { prefix: "" }) && html`<a href=${linkTo("folder", "")}>List all keys with their values</a>`}
      </section>
      <section class="detail" aria-label="Selected ${isFolder ? "folder" : "key"}">
        ${item !== undefined && html`<a class="back" href=${linkTo("keys")}>All keys</a>`}
        ${isFolder && html`<${FolderView} key=${folder} prefix=${folder} rights=${rights} refreshes=${refreshes} onChanged=${changed} />`}
        ${selected && html`<${KeyView} key=${selected} name=${selected} rights=${rights} onChanged=${changed} />`}
        ${selected === "" && html`<${NewKey} rights=${rights} onChanged=${changed} />`}
        ${item === undefined &&
        html`<${Empty} title="No key selected">Choose a key to see its value, its history and when it expires. Open a folder to compare its values.</${Empty}>`}
      </section>
    </div>
  `;
}
