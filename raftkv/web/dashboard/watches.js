// Changes as they happen, and the watches of clients.

import { DEFAULT_NAMESPACE } from "./address.js";
import { readWatches, watch } from "./api.js";
import { duration, number } from "./format.js";
import { PAGE_LENGTH, useRepeated, whileVisible } from "./live.js";
import { chosenRange, Range } from "./rights.js";
import { Empty, Failure, keyLink, NotLive, Table, Text, textOf } from "./widgets.js";
import { html, useEffect, useRef, useState } from "./vendor/preact.js";

const MAX_EVENTS = 100;
const SHOW_MS = 250; // between two updates, however many events there are

const clock = (at) => at.toLocaleTimeString("en-GB");

/** A change, or the mark of a gap. */
function entry({ type, kv, at, isLate, next }) {
  if (!kv) return html`<li key=${`gap ${next}`} class="gap">Changes may be missing here: the history has none before revision ${number(next)}.</li>`;
  return html`
    <li key=${`${kv.mod_revision} ${kv.key}`}>
      <time title="When this page received it" datetime=${at.toISOString()}>${isLate && "before "}${clock(at)}</time>
      <span class="badge ${type}">${type === "put" ? "set" : "deleted"}</span>
      ${keyLink(kv.key)}
      <span class="preview">${type === "put" && html`<${Text} value=${(kv.value ?? "binary").slice(0, 80)} />`}</span>
    </li>
  `;
}

/** The latest changes of one range, the newest first. After a pause or an outage, it continues where it has stopped. */
function ChangeList({ range, isRunning }) {
  const [events, setEvents] = useState([]);
  const [lost, setLost] = useState(false); // or the event that reports it
  const [since, setSince] = useState(null); // when the first watch began
  const stream = useRef({ fresh: [], next: undefined }).current; // `next` is a revision
  useEffect(() => {
    if (!isRunning) return;
    const show = setInterval(() => {
      const added = stream.fresh.splice(0).reverse();
      if (added.length) setEvents((before) => [...added, ...before].slice(0, MAX_EVENTS));
    }, SHOW_MS);
    const received = (type, event) => {
      if (event.kv || type === "compacted") stream.fresh.push({ ...event, type, at: new Date() });
      if (type !== "lost") setSince((at) => at ?? new Date());
      stream.next = event.next;
      setLost(type === "lost" && event);
    };
    let stop;
    const start = setTimeout(() => (stop = whileVisible(() => watch({ ...range, prev_kv: false, from_revision: stream.next }, received))), 300);
    return () => (clearInterval(show), clearTimeout(start), stop?.(), setLost(false));
  }, [isRunning]);
  return html`
    ${lost && html`<${NotLive} error=${lost.error} />`}
    ${events.length
      ? html`
          <ol class="changes">${events.map(entry)}</ol>
          <p class="note">${!isRunning && "Paused. "}${events.length < MAX_EVENTS ? `The list begins at ${clock(since)}.` : `The list keeps only the latest ${MAX_EVENTS} changes.`}</p>
        `
      : !lost && html`<${Empty} title=${!isRunning ? "Paused" : since ? "Waiting for changes" : "Connecting…"}>Each change of <${Range} range=${range} /> appears here as soon as it is committed.</${Empty}>`}
  `;
}

/** The changes of the keys with a prefix. */
function Changes({ rights }) {
  const { range, controls, refusal } = chosenRange(rights.ranges("read"), "keys", "Show changes of keys that start with");
  const [isRunning, setRunning] = useState(true);
  return html`
    <section aria-labelledby="changes">
      <h2 id="changes">Changes</h2>
      <div class="toolbar">
        ${controls}
        <button type="button" aria-pressed=${!isRunning} onClick=${() => setRunning(!isRunning)}>${isRunning ? "Pause" : "Continue"}</button>
      </div>
      ${range ? html`<${ChangeList} key=${JSON.stringify(range)} range=${range} isRunning=${isRunning} />` : refusal}
    </section>
  `;
}

/** The watches of clients. They belong to the node that they are connected to, not to the cluster. */
function OpenWatches({ node }) {
  const { data, error } = useRepeated(() => readWatches({ limit: PAGE_LENGTH }), 2, []);
  const columns = [
    ["Keys", (range) => html`<${Range} range=${range} />`],
    ["Namespace", ({ namespace = DEFAULT_NAMESPACE }) => textOf(namespace)],
    ["Changes", ({ filter }) => ({ put: "only sets", delete: "only deletes" })[filter] ?? "all"],
    ["Revisions behind", ({ revision }) => number(data.revision - revision), "numeric"],
    ["Open for", ({ age }) => duration(age), "numeric"],
  ];
  return html`
    <section aria-labelledby="watches">
      <h2 id="watches">Open watches of ${node}</h2>
      <${Failure} error=${error} />
      ${data &&
      html`
        <${Table} columns=${columns} rows=${data.watches} />
        ${data.count > data.watches.length && html`<p class="note">and ${number(data.count - data.watches.length)} more</p>`}
      `}
    </section>
  `;
}

export const Watches = ({ state, rights }) => html`
  <h1 class="visually-hidden">Watches</h1>
  <${Changes} rights=${rights} />
  ${state && rights.has("operate") && html`<${OpenWatches} node=${state.status.node_id} />`}
`;
