// Changes as they happen, and the watches of clients.

import { linkTo } from "./address.js";
import { readWatches, watch } from "./api.js";
import { duration, number, plural } from "./format.js";
import { PAGE_LENGTH, useRepeated, whileVisible } from "./live.js";
import { narrowed, Range, useRange } from "./rights.js";
import { Empty, Failure, NotLive, Table, Text } from "./widgets.js";
import { html, useEffect, useRef, useState } from "./vendor/preact.js";

const MAX_EVENTS = 100;
const SHOW_MS = 250; // between two updates, however many events there are

/** The latest changes of the keys with a prefix. */
function Changes({ rights }) {
  const [permitted, choice] = useRange(rights.ranges("read"));
  const [prefix, setPrefix] = useState("");
  const [isRunning, setRunning] = useState(true);
  const [events, setEvents] = useState([]);
  const [skipped, setSkipped] = useState(0);
  const [isLost, setLost] = useState(false);
  const fresh = useRef([]);
  const range = narrowed(permitted, prefix);
  useEffect(() => setEvents([]), [JSON.stringify(range)]);
  useEffect(() => {
    if (!isRunning || !range) return;
    const show = setInterval(() => {
      const added = fresh.current.splice(0);
      if (!added.length) return;
      setEvents((before) => [...added.reverse(), ...before].slice(0, MAX_EVENTS));
      setSkipped((count) => count + Math.max(0, added.length - MAX_EVENTS));
    }, SHOW_MS);
    let stop, next; // `next` is the revision at which a tab continues after it was hidden
    const received = (type, event) => {
      if (event.kv) fresh.current.push({ ...event, type, at: new Date() });
      next = event.next;
      setLost(type === "lost");
    };
    const start = setTimeout(() => (stop = whileVisible(() => watch({ ...range, prev_kv: false, from_revision: next }, received))), 300);
    return () => (clearInterval(show), clearTimeout(start), stop?.(), setLost(false));
  }, [JSON.stringify(range), isRunning]);
  return html`
    <section aria-labelledby="changes">
      <h2 id="changes">Changes</h2>
      <div class="toolbar">
        ${choice}
        <input
          id="search"
          type="search"
          placeholder="Keys that start with…"
          aria-label="Show changes of keys that start with"
          autocomplete="off"
          spellcheck=${false}
          value=${prefix}
          onInput=${({ target }) => setPrefix(target.value)}
        />
        <button type="button" aria-pressed=${!isRunning} onClick=${() => setRunning(!isRunning)}>${isRunning ? "Pause" : "Continue"}</button>
      </div>
      ${isLost && html`<${NotLive} />`}
      ${events.length
        ? html`
            <ol class="changes">
              ${events.map(
                ({ type, kv, at, isLate }) => html`
                  <li key=${`${kv.mod_revision} ${kv.key}`}>
                    <time title="When this page received it" datetime=${at.toISOString()}>${isLate && "before "}${at.toLocaleTimeString("en-GB")}</time>
                    <span class="badge ${type}">${type === "put" ? "set" : "deleted"}</span>
                    <a href=${linkTo("keys", kv.key)}><${Text} value=${kv.key} /></a>
                    <span class="preview">${type === "put" && html`<${Text} value=${(kv.value ?? "binary").slice(0, 80)} />`}</span>
                  </li>
                `,
              )}
            </ol>
            ${skipped > 0 && html`<p class="note">${plural(skipped, "change")} came too fast to be shown.</p>`}
          `
        : html`<${Empty} title=${isRunning ? "Waiting for changes" : "Paused"}>Each change appears here as soon as it is committed.</${Empty}>`}
    </section>
  `;
}

/** The watches of clients. They belong to the node that they are connected to, not to the cluster. */
function OpenWatches({ node }) {
  const { data, error } = useRepeated(() => readWatches({ limit: PAGE_LENGTH }), 2, []);
  const columns = [
    ["Keys", (range) => html`<${Range} range=${range} />`],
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
