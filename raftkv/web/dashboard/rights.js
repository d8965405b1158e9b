// What the user may do, so that the page offers nothing that would be refused. The node enforces the rights.
// A range is `{ key }`, `{ prefix }` or `{ start, end }`, as in the API.

import { rawOf } from "./binary_keys.js";
import { Text } from "./widgets.js";
import { html, useState } from "./vendor/preact.js";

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
      .map(({ namespace, rights, ...range }) => range)
      .reduce((kept, range) => (kept.some((one) => contains(one, range)) ? kept : [...kept.filter((one) => !contains(range, one)), range]), []);
  return {
    ranges,
    has: (right) => cluster.includes(right) || ranges(right).length > 0,
    allows: (right, range) => ranges(right).some((one) => contains(one, range)),
  };
}

function rangeText({ key, prefix, start, end }) {
  if (prefix !== undefined) return prefix ? `${prefix}…` : "all keys";
  return key ?? `${start || "the start"} to ${end || "the end"}`;
}

export const Range = ({ range }) => html`<${Text} value=${rangeText(range)} />`;

/** Return one of some ranges, and a control that chooses another one: a request cannot span a gap in the rights. */
export function useRange(ranges) {
  const [chosen, choose] = useState(0);
  const control = html`
    <select aria-label="Permitted range" value=${chosen} onChange=${({ target }) => choose(target.value)}>
      ${ranges.map((range, place) => html`<option value=${place}>${rangeText(range)}</option>`)}
    </select>
  `;
  return [ranges[chosen] ?? ranges[0], ranges[0].prefix !== "" && control];
}
