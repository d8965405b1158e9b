// The difference between two versions of a value, line by line. JSON is compared indented, and binary values in hexadecimal.

import { number, plural } from "./format.js";
import { bytesOf, hexLines, indentedJson } from "./values.js";
import { Text } from "./widgets.js";
import { html, useMemo, useState } from "./vendor/preact.js";

// The time grows with the square of these. With more edits than the first, the result may not have the fewest.
const EXACT_EDITS = 2000;
const EDITS_AT_ONCE = 50;
const CONTEXT_LINES = 3;
const CONTEXT_CHARACTERS = 100;
const CHANGED_CHARACTERS = 1000; // at each end
const ROWS_AT_ONCE = 300;

/** Return the texts to compare for two records. */
function textsOf(records) {
  if (records.some(({ value }) => value === undefined)) return records.map((record) => hexLines(bytesOf(record)));
  const indented = records.map(({ value }) => indentedJson(value));
  return indented.includes(null) || indented[0] === indented[1] ? records.map(({ value }) => value) : indented;
}

/** Return the lengths of the common beginning and of the common end of two strings or arrays. */
function commonEnds(one, other) {
  const most = Math.min(one.length, other.length);
  let [head, tail] = [0, 0];
  while (head < most && one[head] === other[head]) head += 1;
  while (head + tail < most && one[one.length - 1 - tail] === other[other.length - 1 - tail]) tail += 1;
  return [head, tail];
}

/**
 * Return the path that gets furthest through both lists of lines with a number of edits, by Myers' algorithm.
 *
 * A path has the numbers `x` of old and `y` of new lines that it has passed, and a linked list of its common `runs`.
 */
function extended(path, old, now, maxEdits) {
  const reach = ({ x, y }) => x + y;
  let paths = []; // one for each difference between the numbers of removed and added lines
  let best = path;
  for (let edits = 0; edits <= maxEdits && reach(best) < old.length + now.length; edits += 1) {
    const longer = [];
    for (let place = 0; place <= edits; place += 1) {
      const left = place ? paths[place - 1] : undefined;
      const above = paths[place];
      const adds = above?.y < now.length;
      const removes = left?.x < old.length && (!adds || left.x >= above.x);
      const from = edits === 0 ? path : removes ? left : adds && above;
      if (!from) continue;
      const x = from.x + (removes ? 1 : 0);
      const y = from.y + (adds && !removes ? 1 : 0);
      let length = 0;
      while (x + length < old.length && old[x + length] === now[y + length]) length += 1;
      const next = { x: x + length, y: y + length, runs: length ? { run: [x, y, length], earlier: from.runs } : from.runs };
      longer[place] = next;
      if (reach(next) > reach(best)) best = next;
    }
    paths = longer;
  }
  return best;
}

/** Return the runs of unchanged lines, each with its start in `old`, its start in `now`, and its length. */
function commonRuns(old, now) {
  const [head, tail] = commonEnds(old, now);
  const [oldStart, nowStart] = [old, now].map((lines) => lines.slice(0, lines.length - tail));
  let path = extended({ x: head, y: head, runs: null }, oldStart, nowStart, EXACT_EDITS);
  while (path.x < oldStart.length && path.y < nowStart.length) path = extended(path, oldStart, nowStart, EDITS_AT_ONCE);
  const runs = [[oldStart.length, nowStart.length, tail]];
  for (let link = path.runs; link; link = link.earlier) runs.push(link.run);
  return [[0, 0, head], ...runs.reverse()];
}

/** Return the rows to show: the `tag` del or ins with a `line` and its possible `counterparts`, an unchanged `line`, or a `gap`. */
export function compare(before, after) {
  const [old, now] = [before, after].map((text) => (text ? text.split("\n") : []));
  const runs = commonRuns(old, now);
  const rows = [];
  let [oldEnd, nowEnd] = [0, 0];
  runs.forEach(([x, y, length], place) => {
    const [removed, added] = [old.slice(oldEnd, x), now.slice(nowEnd, y)];
    // A long line is shown only in part, so it always needs a counterpart by which to find that part.
    const shift = Math.abs(removed.length - added.length);
    const counterparts = (line, index, others) => (!shift || line.length > 2 * CHANGED_CHARACTERS ? others.slice(Math.max(0, index - shift), index + shift + 1) : []);
    removed.forEach((line, index) => rows.push({ tag: "del", line, counterparts: counterparts(line, index, added) }));
    added.forEach((line, index) => rows.push({ tag: "ins", line, counterparts: counterparts(line, index, removed) }));
    const [first, last] = [place ? CONTEXT_LINES : 0, place < runs.length - 1 ? CONTEXT_LINES : 0];
    const gap = length - first - last;
    const same = (start, end) => old.slice(x + start, x + end).map((line) => ({ line }));
    rows.push(...(gap > 1 ? [...same(0, first), { gap }, ...same(length - last, length)] : same(0, length)));
    [oldEnd, nowEnd] = [x + length, y + length];
  });
  return rows;
}

const isSecondHalf = (text, place) => text.codePointAt(place - 1) > 0xffff;

/** Return the beginning or, with a negative length, the end of a text, and "…" for the rest. */
function shortened(text, length) {
  if (text.length <= Math.abs(length)) return text;
  const cut = length < 0 ? text.length + length : length;
  const place = cut - isSecondHalf(text, cut);
  return length < 0 ? `…${text.slice(place)}` : `${text.slice(0, place)}…`;
}

/** A line that was removed or added. The part that differs from its most similar counterpart is marked. */
function Changed({ tag, line, counterparts }) {
  const [isWhole, setWhole] = useState(false);
  const common = useMemo(() => counterparts.map((other) => commonEnds(line, other)).sort(([a, b], [c, d]) => c + d - (a + b))[0], [counterparts]);
  const [head, tail] = common ?? [line.search(/[^ ]|$/), 0];
  const [start, end] = [head - isSecondHalf(line, head), line.length - tail + isSecondHalf(line, line.length - tail)];
  const part = line.slice(start, end);
  const more = html`<button type="button" class="quiet" onClick=${() => setWhole(true)}>Show the middle</button>`;
  const text = (value) => html`<${Text} value=${value} />`;
  const isCut = part.length > 2 * CHANGED_CHARACTERS && !isWhole;
  const changed = isCut ? [text(shortened(part, CHANGED_CHARACTERS)), more, text(shortened(part, -CHANGED_CHARACTERS))] : text(part);
  return html`
    <${tag}>
      ${shortened(line.slice(0, start), -CONTEXT_CHARACTERS)}${common ? html`<mark>${changed}</mark>` : changed}${shortened(line.slice(end), CONTEXT_CHARACTERS)}
    </${tag}>
  `;
}

function Row({ row }) {
  if (row.gap) return html`<span class="gap">${number(row.gap)} unchanged lines</span>`;
  return row.tag ? html`<${Changed} ...${row} />` : html`<span>${shortened(row.line, 2 * CONTEXT_CHARACTERS)}</span>`;
}

export function Difference({ before, after }) {
  const rows = useMemo(() => compare(...textsOf([before, after])), [before, after]);
  const [shown, setShown] = useState(ROWS_AT_ONCE);
  const [removed, added] = ["del", "ins"].map((wanted) => rows.filter(({ tag }) => tag === wanted).length);
  if (!removed && !added) return html`<div class="note">The values are equal.</div>`;
  return html`
    <div class="value">
      <div class="value-head">
        <span>${plural(removed, "line")} removed, ${number(added)} added</span>
      </div>
      <pre class="difference" tabindex="0" aria-label="Changes" dir="ltr">${rows.slice(0, shown).map((row) => html`<${Row} row=${row} />`)}</pre>
      ${rows.length > shown && html`<p class="note"><button type="button" class="quiet" onClick=${() => setShown(2 * shown)}>Show more changes</button></p>`}
    </div>
  `;
}
