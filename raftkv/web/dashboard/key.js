// One key: its value, its earlier values, and changes that never overwrite those of other clients.

import { DEFAULT_NAMESPACE, linkTo, place as currentPlace } from "./address.js";
import { isLiving, keyRemoval, putKey, readAuthor, readKey, readLease, searchLastValue, watch } from "./api.js";
import { confirmed } from "./confirmation.js";
import { Copy } from "./copy_form.js";
import { Difference } from "./difference.js";
import { bytes, duration, moment, number } from "./format.js";
import { useAction, useRepeated, useRetry, useSearch, whileVisible } from "./live.js";
import { useManagedNotice } from "./managed.js";
import { base64Of, bytesOf, editorOf, hexLines, indentedJson, jsonMistake, jsonParts } from "./values.js";
import { ask, DECIMAL, Failure, mayDiscard, Message, NotLive, Path, say, signOf, sinceCompaction, Text } from "./widgets.js";
import { html, useEffect, useMemo, useRef, useState } from "./vendor/preact.js";

const SHOWN_CHARACTERS = 20_000;
const COLOURED_CHARACTERS = 100_000; // an element for each word of a megabyte would block the page for seconds
const SHOWN_BYTES = 2048;
const VERSIONS_AT_ONCE = 10;
const JSON_BOOLEAN = /^\s*(true|false)\s*$/;

const coloured = (json) => [
  jsonParts(json.slice(0, COLOURED_CHARACTERS)).map(([text, kind]) => (kind ? html`<span class="json-${kind}">${text}</span>` : text)),
  json.slice(COLOURED_CHARACTERS),
];

/** A value for reading: indented and coloured if it is JSON, in hexadecimal if it is not text, and shortened if it is long. */
function Value({ record }) {
  const [isWhole, setWhole] = useState(false);
  const [isRaw, setRaw] = useState(false);
  const data = useMemo(() => bytesOf(record), [record]);
  const indented = useMemo(() => record.value && indentedJson(record.value), [record]);
  const text = isRaw ? record.value : (indented ?? record.value);
  const limit = text === undefined ? SHOWN_BYTES : SHOWN_CHARACTERS;
  const isLong = (text ?? data).length > limit;
  const shown = useMemo(() => {
    const part = (text ?? data).slice(0, isWhole ? undefined : limit);
    return text === undefined ? hexLines(part) : indented ? coloured(part) : part;
  }, [text, data, isWhole]);
  const kind = text === undefined ? "binary" : indented ? "JSON" : "text";
  const last = record.value?.slice(-1).match(/[\s\p{Cc}\p{Cf}]/u)?.[0];
  const file = () => {
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([data]));
    link.download = record.key.split("/").findLast(Boolean) ?? "value";
    link.click();
    setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
  };
  return html`
    <div class="value">
      <div class="value-head">
        <span>${bytes(data.length)}, ${kind}${last && html`, ends with ${signOf(last)}`}</span>
        ${indented && html`<button type="button" class="quiet" onClick=${() => setRaw(!isRaw)}>${isRaw ? "Indent" : "As stored"}</button>`}
        <button type="button" class="quiet" onClick=${file}>Download</button>
      </div>
      ${data.length
        ? html`<pre tabindex="0" aria-label="Value" dir=${kind === "text" ? "auto" : "ltr"}>${shown}</pre>`
        : html`<p class="note">The value is empty.</p>`}
      ${isLong &&
      !isWhole &&
      html`<p class="note">Only the beginning is shown. <button type="button" class="quiet" onClick=${() => setWhole(true)}>Show everything</button></p>`}
    </div>
  `;
}

/** When a key expires, with the remaining time of its lease. */
function Expiry({ lease }) {
  const { data, at, error } = useRepeated(() => readLease(lease, 1), 5, [lease]);
  return html`${data && !error && `in ${duration(data.remaining - (Date.now() - at) / 1000)}, `}with <a href=${linkTo("leases", String(lease))}>lease ${lease}</a>`;
}

/** When a revision was written and by whom; nothing if the node does not know. It needs the right `admin`. */
export function Written({ revision }) {
  const { data } = useRepeated(() => readAuthor(revision), 0, [revision]);
  return data && html`<span class="written">${moment(data.time)} by <${Text} value=${data.user} /></span>`;
}

/**
 * A form for a value. It changes no byte that the user has not changed.
 *
 * @param record the value to begin with, `base` the revision that the change replaces: 0 for a new key.
 * @param lostLease the lease that the key had before its delete.
 * @param onDone called with the name and the replaced revision when the key was set, or with no argument if the user gives up.
 * @param children further fields, for which `isEdited` says whether they were changed.
 */
function KeyForm({ name, record, base, lostLease, rights, onDone, isEdited, children }) {
  const editor = useMemo(() => editorOf(record), [record]);
  const form = useRef();
  useEffect(() => (say(), form.current.querySelector("input, textarea").focus()), []);
  const [value, setValue] = useState(editor.text);
  const [file, setFile] = useState(null);
  const firstExpiry = record.lease ? "keep" : "never";
  const [expiry, setExpiry] = useState(firstExpiry);
  const [lost, setLost] = useState(lostLease);
  const [ttl, setTtl] = useState("3600");
  const { run, error, isBusy, isInDoubt } = useAction([name, value, file, expiry, ttl]);
  const [outcome, setOutcome] = useState({});
  const write = async (revision) => {
    setOutcome({});
    const content = file !== null ? { value_base64: file } : editor.stored(value);
    const life = { keep: { lease: record.lease }, after: { ttl: Number(ttl) } }[expiry];
    const withoutLease = async (error) => (error.code === "lease_not_found" && life?.lease ? { found: await readKey(name) } : Promise.reject(error));
    const conflict = await putKey(name, revision, content, life).catch(withoutLease).catch(rights.explainWrite({ key: name }));
    if (conflict && life?.lease && !(await isLiving(life.lease))) {
      setLost(life.lease);
      setExpiry("never");
    }
    const found = conflict?.found;
    const isSame = found && !life?.ttl && (found.lease || 0) === (life?.lease ?? 0) && base64Of(bytesOf(found)) === base64Of(bytesOf(content));
    if (conflict && !isSame) return setOutcome({ conflict: { found, name, isNew: !revision } });
    setOutcome({ isDone: true });
    onDone(name, revision);
    if (isSame) say("The key has this value already."); // such as after a lost response
  };
  const save = async (revision) => {
    const wasJson = JSON_BOOLEAN.test(editor.text) || indentedJson(editor.text); // digits may be any text, such as a version
    const mistake = file === null && !editor.isBase64 && wasJson && jsonMistake(value);
    if (mistake && !(await ask("Save invalid JSON?", `The value was JSON, and programs may fail to read it now: ${mistake}`, "Save anyway"))) return;
    run(() => write(revision));
  };
  const cancel = async () => (await mayDiscard()) && (setOutcome({ isDone: true }), onDone());
  const conflict = outcome.conflict?.name === name && outcome.conflict;
  const differs = isEdited || value !== editor.text || file !== null || expiry !== firstExpiry;
  return html`
    <form ref=${form} class="fields" data-edited=${differs && !outcome.isDone} onSubmit=${(event) => (event.preventDefault(), save(base))}>
      ${children}
      <label>
        ${editor.isBase64 ? "Value in Base64, since it is not plain text" : "Value"}
        <textarea
          id="value"
          rows="12"
          spellcheck=${false}
          autocomplete="off"
          disabled=${file !== null}
          value=${value}
          onInput=${(event) => setValue(event.target.value)}
        ></textarea>
      </label>
      <label>Or the content of a file <input type="file" onChange=${async ({ target }) => setFile(target.files[0] ? base64Of(new Uint8Array(await target.files[0].arrayBuffer())) : null)} /></label>
      <fieldset class="expiry">
        <legend>Expires</legend>
        ${record.lease > 0 && !lost && html`<label><input type="radio" name="expiry" checked=${expiry === "keep"} onChange=${() => setExpiry("keep")} /> with lease ${record.lease}, as before</label>`}
        <label><input type="radio" name="expiry" checked=${expiry === "never"} onChange=${() => setExpiry("never")} /> never</label>
        <label><input type="radio" name="expiry" checked=${expiry === "after"} onChange=${() => setExpiry("after")} /> after</label>
        <input
          id="seconds"
          aria-label="Seconds until it expires"
          autocomplete="off"
          ...${DECIMAL}
          pattern=${expiry === "after" ? DECIMAL.pattern : ".*"}
          required=${expiry === "after"}
          value=${ttl}
          onInput=${(event) => (setTtl(event.target.value), setExpiry("after"))}
        />
        seconds
      </fieldset>
      ${lost > 0 && html`<${Message} kind="warning">The key had lease ${lost}, and comes back without it. It never expires, unless you choose a time.</${Message}>`}
      <${Failure} error=${error} />
      ${conflict && html`<${Conflict} ...${conflict} expiry=${expiry} ownLease=${expiry === "keep" && record.lease} mayBeOwn=${isInDoubt} onOverwrite=${() => form.current.reportValidity() && save(conflict.found?.mod_revision ?? 0)} />`}
      <div class="actions">
        <button type="button" disabled=${isBusy} onClick=${cancel}>Cancel</button>
        <button class="primary" disabled=${isBusy || Boolean(conflict)}>Save</button>
      </div>
    </form>
  `;
}

const Conflict = ({ found, isNew, expiry, ownLease, mayBeOwn, onOverwrite }) => html`
  <${Message} kind="warning">
    <p>
      <strong>Nothing was saved.</strong>${" "}
      ${!found ? "This key was deleted." : isNew ? "A key with this name exists already." : `This key was set at revision ${number(found.mod_revision)}.`}
      ${mayBeOwn && " Your earlier attempt may have been applied."}
    </p>
    ${found && html`<${Value} record=${found} />`}
    ${found?.lease > 0 && found.lease !== ownLease && html`<p>This value expires with lease ${found.lease}. With yours, the key loses that lease${expiry === "never" && ", and never expires"}.</p>`}
    <button type="button" onClick=${onOverwrite}>${found ? "Replace this value with mine" : "Create the key again"}</button>
  </${Message}>
`;

export function NewKey({ rights, onChanged }) {
  const [name, setName] = useState("");
  const managed = useManagedNotice({ key: name }, rights);
  const done = (saved, replaced) => {
    if (saved !== undefined) {
      onChanged();
      say(replaced ? "The value was saved." : "The key was created.");
    }
    location.hash = linkTo("keys", saved);
  };
  return html`
    <h2>New key</h2>
    <${KeyForm} name=${name} record=${{ value: "" }} base=${0} rights=${rights} isEdited=${name !== ""} onDone=${done}>
      <label>Key <input id="name" required autocomplete="off" spellcheck=${false} value=${name} onInput=${(event) => setName(event.target.value)} /></label>
      ${managed}
    </${KeyForm}>
  `;
}

/**
 * An earlier value, or its difference from a later one. Neither is computed until the user opens it.
 *
 * @param later the records after it, the newest first; `current` is the revision of the key's present value.
 */
function Version({ version, later, current, mayAudit, onRestore }) {
  const [isOpen, setOpen] = useState(false);
  const [chosen, choose] = useState(String(later.at(-1).mod_revision));
  const other = later.find(({ mod_revision }) => String(mod_revision) === chosen);
  const title = ({ mod_revision }) => `Changes up to revision ${number(mod_revision)}${mod_revision === current ? " (current)" : ""}`;
  return html`
    <details onToggle=${({ target }) => setOpen(target.open)}>
      <summary>
        Revision ${number(version.mod_revision)} ${mayAudit && html`<${Written} revision=${version.mod_revision} />`}${" "}
        <span class="preview"><${Text} value=${(version.value ?? "binary").slice(0, 80)} /></span>
      </summary>
      ${isOpen &&
      html`
        <div class="toolbar">
          <select aria-label="Show of revision ${version.mod_revision}" value=${chosen} onChange=${({ target }) => choose(target.value)}>
            <option value="">The value</option>
            ${later.map((record) => html`<option value=${record.mod_revision}>${title(record)}</option>`)}
          </select>
          ${onRestore && html`<button type="button" onClick=${() => onRestore(version)}>Edit from this value</button>`}
        </div>
        ${other ? html`<${Difference} key=${chosen} before=${version} after=${other} />` : html`<${Value} record=${version} />`}
      `}
    </details>
  `;
}

/** How to find the values before a delete. The command lacks the key's name, which a shell could take for more commands. */
function DeletedValues() {
  const { namespace } = currentPlace();
  const command = `raftkv history KEY${namespace === DEFAULT_NAMESPACE ? "" : ` --namespace ${namespace}`}`;
  return html`<p class="note">To see values from before a delete, run <code>${command}</code>.</p>`;
}

/** How far a search of the history has come. */
export const Progress = ({ end, isTooLong }) =>
  html`<p class="note">${isTooLong ? "The history is too long to search all of it at once." : "Searching the history…"}${end && ` The search has gone back to revision ${number(end)}.`}</p>`;

/**
 * The value that a key had before its last delete.
 *
 * @param deletedAt the revision of that delete, if the page has seen it.
 */
function LastValue({ name, deletedAt, mayAudit, onRestore }) {
  const { data, error, next, end } = useSearch((search) => searchLastValue(search, name, deletedAt), [deletedAt], { restarts: true });
  if (error) return html`<${Failure} error=${error} />`;
  if (!data) return html`<${Progress} end=${end} />`;
  const { revision, before: record, isTooLong, compacted } = data;
  if (isTooLong) return html`<${Progress} end=${end} isTooLong /><p><button type="button" onClick=${next}>Continue</button></p>`;
  if (!record) return html`<p>The history has no value of this key.${sinceCompaction(compacted)}</p>`;
  return html`
    <div class="detail-head">
      <h3>Last value</h3>
      ${onRestore && html`<button type="button" id="edit" class="primary" onClick=${() => onRestore(record)}>Edit from this value</button>`}
    </div>
    <p>Deleted at revision ${number(revision)} ${mayAudit && html`<${Written} key=${revision} revision=${revision} />`}</p>
    <${Value} record=${record} />
  `;
}

/** Earlier values of a key, read one after the other from the newest. */
function Versions({ record, current, mayAudit, onRestore }) {
  const [versions, setVersions] = useState([]);
  const [end, setEnd] = useState("");
  const [error, setError] = useState(null);
  const more = async () => {
    const found = [...versions];
    setError(null);
    try {
      for (let count = 0; count < VERSIONS_AT_ONCE; count += 1) {
        const newer = found.at(-1) ?? record;
        if (newer.version === 1) {
          setEnd(`The key was created at revision ${number(newer.mod_revision)}.`);
          break;
        }
        found.push(await readKey(record.key, newer.mod_revision - 1));
      }
    } catch (problem) {
      if (problem.code === "compacted") setEnd("Earlier values were removed from the history.");
      else setError(problem);
    }
    setVersions(found);
  };
  useEffect(() => void more(), []);
  useRetry(error, more);
  return html`
    ${versions.length > 0 &&
    html`<ol class="history">
      ${versions.map(
        (version, place) => html`
          <li key=${version.mod_revision}>
            <${Version} version=${version} later=${[record, ...versions.slice(0, place)]} current=${current} mayAudit=${mayAudit} onRestore=${onRestore} />
          </li>
        `,
      )}
    </ol>`}
    <${Failure} error=${error} />
    ${end ? html`<p class="note">${end}</p>` : html`<button type="button" onClick=${more}>Show earlier values</button>`}
    ${(versions.at(-1) ?? record).version === 1 && html`<${DeletedValues} />`}
  `;
}

/** The earlier values follow the changes of the key, except while one of them is open. */
function History({ record, ...more }) {
  const [fixed, fix] = useState(null);
  const shown = fixed ?? record;
  return html`
    ${shown.mod_revision !== record.mod_revision && html`<p class="note">The key has changed. Close the open values to see the newer ones.</p>`}
    <section onToggleCapture=${({ currentTarget }) => fix(currentTarget.querySelector("details[open]") && shown)}>
      <${Versions} key=${shown.mod_revision} record=${shown} current=${record.mod_revision} ...${more} />
    </section>
  `;
}

export function KeyView({ name, rights, onChanged }) {
  const mayWrite = rights.allows("write", { key: name });
  const mayAudit = rights.has("admin");
  const { data: record, error, reload } = useRepeated(() => readKey(name), 0, [name]);
  const [draft, setDraft] = useState(null); // the value that is edited, and the revision that it replaces
  const [deletedAt, setDeletedAt] = useState();
  const [lost, setLost] = useState(false); // or the event that reports it
  const follow = () => {
    let hasBegun = false; // a change between the first read and the start of a watch has no event
    return watch({ key: name, prev_kv: false }, (type, event) => {
      setLost(type === "lost" && event);
      if (type === "progress" ? !hasBegun : type !== "lost") reload();
      if (type === "delete" || (type === "progress" && !hasBegun)) setDeletedAt(event.kv?.mod_revision);
      hasBegun = !["compacted", "lost"].includes(type);
    });
  };
  useEffect(() => whileVisible(follow), [name]);
  const managed = useManagedNotice({ key: name }, rights, record?.mod_revision);
  if (error && !draft) return html`<${Failure} error=${error} />`;
  if (record === undefined) return html`<p class="note">Reading…</p>`;
  const title = html`<${Path} name=${name} rights=${rights} />`;
  const notices = html`${lost && html`<${NotLive} error=${lost.error} />`}${managed}`;
  if (draft) {
    const done = (saved) => {
      setDraft(null);
      if (saved === undefined) return;
      say("The value was saved.");
      if (!record) onChanged();
      reload();
    };
    const isChanged = (record?.mod_revision ?? 0) !== draft.base;
    return html`
      ${title} ${notices} ${isChanged && html`<${Message} kind="warning">This key was ${record ? "set" : "deleted"} since you began to edit.</${Message}>`}
      <${KeyForm} name=${name} record=${draft.record} base=${draft.base} lostLease=${draft.lostLease} rights=${rights} onDone=${done} />
    `;
  }
  // An earlier value never brings its lease back.
  const edit = (from) => setDraft({ record: { ...from, lease: record?.lease }, base: record?.mod_revision ?? 0, lostLease: !record && from.lease });
  if (!record)
    return html`
      <div class="detail-head">${title} ${mayWrite && html`<button type="button" onClick=${() => edit({ value: "" })}>Create it</button>`}</div>
      ${notices}
      <p>This key does not exist, or was deleted.</p>
      <${LastValue} name=${name} deletedAt=${deletedAt} mayAudit=${mayAudit} onRestore=${mayWrite && edit} />
      <${DeletedValues} />
    `;
  const describe = ({ value, mod_revision, lease }) => html`
    <p><${Text} value=${name} /> is deleted for all clients. It was set at revision ${number(mod_revision)}${lease && `, and has lease ${lease}`}.</p>
    <p class="preview"><${Text} value=${(value ?? "binary").slice(0, 80)} /></p>
    ${managed}
  `;
  const changed = (result) => (setDeletedAt(result?.revision), onChanged(), reload());
  const remove = () => confirmed(keyRemoval(name), { title: "Delete this key?", action: "Delete", describe, report: () => "The key was deleted.", onChanged: changed });
  return html`
    <div class="detail-head">
      ${title}
      <div class="actions">
        ${mayWrite && html`<button type="button" id="edit" class="primary" onClick=${() => edit(record)}>Edit</button>`}
        ${rights.has("write") && html`<${Copy} range=${{ key: name }} rights=${rights} onChanged=${onChanged} />`}
        ${mayWrite && html`<button type="button" class="danger" onClick=${remove}>Delete</button>`}
      </div>
    </div>
    ${notices}
    <dl class="facts">
      <div><dt>Changed at revision</dt><dd>${number(record.mod_revision)} ${mayAudit && html`<${Written} key=${record.mod_revision} revision=${record.mod_revision} />`}</dd></div>
      <div><dt>Created at revision</dt><dd>${number(record.create_revision)}</dd></div>
      <div><dt>Version</dt><dd>${number(record.version)}</dd></div>
      <div><dt>Expires</dt><dd>${record.lease ? html`<${Expiry} lease=${record.lease} />` : "never"}</dd></div>
    </dl>
    <${Value} record=${record} />
    <h3>Earlier values</h3>
    <${History} record=${record} mayAudit=${mayAudit} onRestore=${mayWrite && edit} />
  `;
}
