// What the user may do, so that the page offers nothing that would be refused. The node enforces the rights.
// A range is `{ key }`, `{ prefix }` or `{ start, end }`, as in the API.

import { place, setFilters } from "./address.js";
import { rawOf } from "./binary_keys.js";
import { Message, Search, Text } from "./widgets.js";
import { html } from "./vendor/preact.js";

const HIGHEST_BYTES = "\udcff".repeat(4);

function boundsOf({ key, prefix, start, end }) {
  if (key !== undefined) return [rawOf(key), `${rawOf(key)}\0`];
  if (prefix !== undefined) return [rawOf(prefix), `${rawOf(prefix)}\u0100`];
  return [rawOf(start), end ? rawOf(end) : "\u0100"];
}

function contains(outer, inner) {
  const [[start, end], [first, last]] = [outer, inner].map(boundsOf);
  return start <= first && last <= end;
}

/** Return the part of a range whose keys have a prefix; null if there is none. */
export function narrowed(range, prefix) {
  if (contains(range, { prefix })) return { prefix };
  if (contains({ prefix }, range)) return range;
  if (range.start?.startsWith(prefix)) return { start: range.start, end: prefix + HIGHEST_BYTES };
  return range.end?.startsWith(prefix) && range.end !== prefix ? { start: prefix, end: range.end } : null;
}

/** Return the part of a range that begins with one of its keys. */
export const restOf = (range, key) => ({ start: key, end: range.prefix ? range.prefix + HIGHEST_BYTES : queryOf(range).end || null });

/** Return the query that lists a range. */
export const queryOf = (range) => (range.key === undefined ? range : { start: range.key, end: `${range.key}\0` });

/** Return the rights in a namespace, from the response of `/v1/auth/self`. */
export function rightsOf({ grants, cluster }, current) {
  /** The ranges with a right, without those that are part of another one. */
  const ranges = (right) =>
    grants
      .filter(({ namespace, rights }) => ["*", current].includes(namespace) && rights.includes(right))
      .map(({ namespace, rights, key_base64, prefix_base64, start_base64, end_base64, ...range }) => range)
      .reduce((kept, range) => (kept.some((one) => contains(one, range)) ? kept : [...kept.filter((one) => !contains(range, one)), range]), []);
  const allows = (right, range) => ranges(right).some((one) => contains(one, range));
  /** A write that must overwrite nothing reads first, so the node names only the right `read` if both are missing. */
  const explainWrite = (range) => (error) => {
    const isMisleading = error.document?.needs?.right === "read" && !allows("write", range);
    throw isMisleading ? new Error(`You may not write ${rangeText(range)}. You may write: ${ranges("write").map(rangeText).join(", ") || "nothing"}`) : error;
  };
  return { ranges, allows, explainWrite, has: (right) => cluster.includes(right) || ranges(right).length > 0 };
}

function rangeText({ key, prefix, start, end }) {
  if (prefix !== undefined) return prefix ? `${prefix}…` : "all keys";
  return key ?? `${start || "the start"} to ${end || "the end"}`;
}

export const Range = ({ range }) => html`<${Text} value=${rangeText(range)} />`;

/**
 * Return the `range` that the address selects, or a `refusal`, and the `controls` that choose one of the permitted ranges
 * and a prefix: a request cannot span a gap in the rights.
 */
export function chosenRange(ranges, noun, label) {
  const { range: chosen, search: prefix = "" } = place().filters;
  const permitted = ranges.find((one) => rangeText(one) === chosen) ?? ranges[0];
  const menu = html`
    <select aria-label="Permitted range" value=${rangeText(permitted)} onChange=${({ target }) => setFilters({ range: target.value })}>
      ${ranges.map(rangeText).map((text) => html`<option value=${text}>${text}</option>`)}
    </select>
  `;
  const advice = ranges.some((other) => narrowed(other, prefix)) ? "Choose another range for" : "You may not read";
  return {
    range: narrowed(permitted, prefix),
    controls: html`${permitted.prefix !== "" && menu}<${Search} label=${label} placeholder="Names that start with…" />`,
    refusal: html`<${Message} kind="warning">${advice} ${noun} that start with <${Text} value=${prefix} /></${Message}>`,
  };
}
