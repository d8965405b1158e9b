// Finds keys by any part of their name. Nodes have no index for that, so the page reads the names, one request at a
// time, and only until it has a page of matches.

import { linkTo } from "./address.js";
import { readKeys } from "./api.js";
import { number, plural } from "./format.js";
import { PAGE_LENGTH, useRetry } from "./live.js";
import { queryOf, restOf } from "./rights.js";
import { Failure, Pager, Text } from "./widgets.js";
import { html, useEffect, useMemo, useState } from "./vendor/preact.js";

const KEYS_AT_ONCE = 2000;
const BEGINNING = { matches: [], searched: 0, total: 0, place: 0, token: null, last: null };

/**
 * Search the next names, and return the new state of the search.
 *
 * @param search `place` is the index of the present range, `last` its last key so far, and `token` continues it.
 */
async function advance(search, ranges, pattern) {
  const { place, token, last } = search;
  const range = ranges[place];
  const query = token ? search.query : last === null ? queryOf(range) : restOf(range, last);
  let page;
  try {
    page = await readKeys({ ...query, keys_only: true, limit: KEYS_AT_ONCE, continue: token });
  } catch (error) {
    if (error.code === "compacted" && token) return { ...search, token: null }; // go on at the present revision
    throw error;
  }
  const names = page.kvs.map(({ key }) => key).filter((key) => key !== last);
  return {
    matches: [...search.matches, ...names.filter((key) => pattern.test(key))],
    searched: search.searched + names.length,
    total: token ? search.total : search.searched + page.count - (page.kvs.length - names.length),
    query,
    token: page.continue,
    ...(page.continue ? { place, last: page.kvs.at(-1).key } : { place: place + 1, last: null }),
  };
}

/** The keys of some ranges whose names contain `part`, in upper or lower case. */
export function Matches({ ranges, part, tree: { pages, selected } }) {
  const pattern = useMemo(() => new RegExp(part.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu"), [part]);
  const [search, setSearch] = useState(BEGINNING);
  const [chosen, choose] = useState(pages.get(part) ?? 1);
  const setPage = (page) => (pages.set(part, page), choose(page));
  const [pause, setPause] = useState(null); // by the user, or with an error
  const { matches, searched, total } = search;
  const isComplete = search.place === ranges.length;
  const page = isComplete ? Math.min(chosen, Math.ceil(matches.length / PAGE_LENGTH) || 1) : chosen;
  const hasNext = matches.length > page * PAGE_LENGTH;
  const isRunning = !isComplete && !hasNext && !pause;
  useEffect(() => {
    let isWanted = isRunning;
    if (isRunning) advance(search, ranges, pattern).then((next) => isWanted && setSearch(next), (error) => isWanted && setPause({ error }));
    return () => (isWanted = false);
  }, [search, isRunning]);
  useRetry(pause?.error, () => setPause(null));
  const link = (key) => {
    const { 0: found, index } = key.match(pattern);
    return html`<a href=${linkTo("keys", key)} aria-current=${key === selected ? "true" : undefined}><${Text} value=${key} marked=${[index, index + found.length]} /></a>`;
  };
  const count = plural(matches.length, "match", "matches");
  const summary = isComplete ? `${count} in ${plural(searched, "key")}` : `${count} in the first ${number(searched)} of ${search.place < ranges.length - 1 || !search.token ? "at least " : ""}${plural(total, "key")}`;
  return html`
    <div class="progress">
      <span role="status" aria-busy=${isRunning}>${searched || isComplete ? summary : pause ? "Stopped" : "Searching…"}</span>
      ${!isComplete &&
      !hasNext &&
      html`
        <progress aria-label="Searched keys" max=${total || 1} value=${searched} />
        <button type="button" class="quiet" onClick=${() => setPause(pause ? null : {})}>${pause ? "Continue" : "Stop"}</button>
      `}
    </div>
    <${Failure} error=${pause?.error} />
    <ul class="matches">
      ${matches.slice((page - 1) * PAGE_LENGTH, page * PAGE_LENGTH).map((key) => html`<li key=${key}>${link(key)}</li>`)}
    </ul>
    <${Pager} pages=${{ page, next: hasNext && (() => setPage(page + 1)), previous: page > 1 && (() => setPage(page - 1)) }} />
  `;
}
