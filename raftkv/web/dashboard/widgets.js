// Small parts that several views share.

import { linkTo, place as currentPlace, setFilters } from "./address.js";
import { byteOf } from "./binary_keys.js";
import { number } from "./format.js";
import { html, render, useEffect, useRef } from "./vendor/preact.js";

// Control characters, marks that change the direction of text, invisible spaces, bytes of binary keys, and spaces at the ends.
const HIDDEN = /([\u0000-\u001f\u007f-\u009f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff\udc80-\udcff]|^ | $)/u;
const NAMES = { "\n": "↵", "\t": "⇥", " ": "␣" };

const codePoint = (character) =>
  byteOf(character) ? `\\x${byteOf(character).toString(16)}` : `U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`;

/** Return a sign for an invisible character. */
export const signOf = (character) => html`<span class="hidden-character" title=${codePoint(character)}>${NAMES[character] ?? codePoint(character)}</span>`;

const visible = (text) => text.split(HIDDEN).map((part, place) => (place % 2 ? signOf(part) : part));

/**
 * A user's text on one line. It cannot change what stands beside it, and invisible characters are shown.
 *
 * @param marked the start and the end of a part to highlight.
 */
export const Text = ({ value, marked: [start, end] = [] }) => html`
  <bdi class="text">
    ${end ? [visible(value.slice(0, start)), html`<mark>${visible(value.slice(start, end))}</mark>`, visible(value.slice(end))] : visible(value)}
  </bdi>
`;

/** The title of a key or folder, with a link to each folder above it that the user may read. */
export function Path({ name, rights }) {
  let prefix = "";
  const linked = (part) => {
    prefix += part;
    const text = html`<${Text} value=${part} />`;
    return prefix !== name && rights.allows("read", { prefix }) ? html`<a href=${linkTo("folder", prefix)}>${text}</a>` : text;
  };
  return html`<h2 class="key-name">${name ? name.split(/(?<=\/)/).map(linked) : "All keys"}</h2>`;
}

export const textOf = (value) => html`<${Text} value=${value} />`;
export const keyLink = (key) => html`<a href=${linkTo("keys", key)}>${textOf(key)}</a>`;

/** The field for the filter `search` of the address. */
export function Search({ label, placeholder }) {
  const typed = ({ target }) => setFilters({ search: target.value });
  return html`<input id="search" type="search" placeholder=${placeholder} aria-label=${label} autocomplete="off" spellcheck=${false} value=${currentPlace().filters.search ?? ""} onInput=${typed} />`;
}

/** Up to `limit` of `count` keys, each as `show` returns it. */
export const Names = ({ names, count = names.length, limit = 10, show = textOf }) => html`
  <ul class="names">
    ${names.slice(0, limit).map((name) => html`<li key=${name}>${show(name)}</li>`)}
    ${count > Math.min(limit, names.length) && html`<li class="note">and ${number(count - Math.min(limit, names.length))} more</li>`}
  </ul>
`;

// The attributes of a text field for a positive number. With `type="number"`, the wheel and the arrows would change the
// number, and letters would be dropped: "30d" would be 30. A stored rate, such as 1/300, has up to 19 decimal places.
export const DECIMAL = { inputmode: "decimal", pattern: "(?=.*[1-9])[0-9]{0,15}[.]?[0-9]{1,20}", title: "A number above 0 without a unit, such as 90 or 2.5" };
export const WHOLE = { inputmode: "numeric", pattern: "0*[1-9][0-9]*", title: "A whole number above 0 without a unit, such as 50000" };

export const Message = ({ kind = "error", children }) =>
  html`<div class="message ${kind}" role=${kind === "error" ? "alert" : "status"}>${children}</div>`;

/** An error of the API in words, with its consequence for a write. */
export const Failure = ({ error }) =>
  error &&
  html`<${Message}>
    ${error.message} ${error.isUnknown && "The change may have been applied, or may still be, so a repeat can apply it twice."}
    ${error.followsUnknown && "Your earlier attempt may have been applied."}
  </${Message}>`;

export const NotLive = ({ error }) =>
  html`<${Message} kind="warning">Changes do not reach this page at the moment${error?.status ? `: ${error.message}` : ""}. It tries again.</${Message}>`;

/** Return the sentence that follows an unsuccessful search of the history; nothing if that is complete. */
export const sinceCompaction = (revision) => (revision ? ` It was compacted up to revision ${number(revision)}, so earlier deletes are unknown.` : "");

export const Empty = ({ title, children }) => html`<div class="empty"><h2>${title}</h2><p>${children}</p></div>`;

/**
 * A table, which becomes a list of cards if its columns lack room.
 *
 * @param columns for each one its title, a function from a row to the cell, and optionally a class.
 * @param keyOf identifies a row, so that the focus stays with it when other rows change.
 * @param widthRem the room that the columns need.
 */
export const Table = ({ columns, rows, keyOf, widthRem = 14 + 5 * columns.length }) => html`
  <div class="table" style=${{ fontSize: `${widthRem}rem` }}><table class="cards">
    <thead><tr>${columns.map(([title, , kind]) => html`<th scope="col" class=${kind}>${title}</th>`)}</tr></thead>
    <tbody>
      ${rows.map(
        (row) => html`
          <tr key=${keyOf?.(row)}>
            ${columns.map(([title, cell, kind], place) =>
              place ? html`<td data-label=${title} class=${kind}><div>${cell(row)}</div></td>` : html`<th scope="row">${cell(row)}</th>`,
            )}
          </tr>
        `,
      )}
    </tbody>
  </table></div>
`;

/** Buttons for the pages of a list; nothing for a list of one page. */
export const Pager = ({ pages }) =>
  (pages.next || pages.previous) &&
  html`
    <div class="pager">
      <button type="button" disabled=${!pages.previous} onClick=${pages.previous}>Previous</button>
      <span>Page ${pages.page}</span>
      <button type="button" disabled=${!pages.next} onClick=${pages.next}>Next</button>
    </div>
  `;

/** A modal dialog. Escape closes it if `mayClose` agrees. The browser keeps the focus inside and returns it afterwards. */
export function Dialog({ title, mayClose = () => true, onClose, children }) {
  const dialog = useRef();
  const latest = useRef(); // the listener below stays from the first rendering
  latest.current = mayClose;
  const dismiss = async (event) => {
    event.preventDefault();
    if (await latest.current()) dialog.current?.close();
  };
  useEffect(() => {
    dialog.current.showModal();
    // The event `cancel` is not enough: after a repeated Escape, a browser closes all dialogs without it.
    const pressed = (event) => event.key === "Escape" && !event.isComposing && [...document.querySelectorAll("dialog")].at(-1) === dialog.current && dismiss(event);
    addEventListener("keydown", pressed);
    return () => removeEventListener("keydown", pressed);
  }, []);
  return html`
    <dialog ref=${dialog} aria-label=${title} onCancel=${dismiss} onClose=${onClose}>
      <h2>${title}</h2>
      ${children}
    </dialog>
  `;
}

/** Ask before a change that cannot be undone. Resolves to "yes", to "other" for the button `other`, or to "" for no. */
export function ask(title, text, action, { refusal = "Cancel", other } = {}) {
  const ignoreDouble = (event) => event.detail > 1 && event.preventDefault(); // its first click was meant for something else
  return new Promise((resolve) => {
    const place = document.body.appendChild(document.createElement("div"));
    const close = (event) => {
      render(null, place);
      place.remove();
      resolve(event.target.returnValue);
    };
    render(
      html`
        <${Dialog} title=${title} onClose=${close}>
          <div class="question">${text}</div>
          <form method="dialog" class="actions" onClick=${ignoreDouble}>
            <button value="" autofocus>${refusal}</button>
            ${other && html`<button value="other" class="danger">${other}</button>`}
            <button value="yes" class="danger">${action}</button>
          </form>
        </${Dialog}>
      `,
      place,
    );
  });
}

/** Return whether the page has input that is not saved, or a new secret. A form sets `data-edited` while it differs from its start. */
export const hasDraft = (kind = "") => document.querySelector(`${kind}[data-edited=true]`) !== null;

/** Resolves to whether the page may leave its form or its secret. */
export async function mayDiscard() {
  if (hasDraft("form")) return ask("Discard your changes?", "They have not been saved.", "Discard", { refusal: "Keep editing" });
  return !hasDraft() || ask("Leave without the new token?", "It cannot be shown again.", "Leave", { refusal: "Stay" });
}

/** Report the outcome of an action at the lower edge, also to screen readers. It replaces that of the previous one. */
export function say(text, { stays = false } = {}) {
  const close = stays && html`<button type="button" onClick=${() => say()}>Close</button>`;
  render([text, close], document.getElementById("news"));
  clearTimeout(say.timer);
  if (text && !stays) say.timer = setTimeout(say, 5000);
}
