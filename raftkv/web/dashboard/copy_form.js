// The button and the dialog that copy a key or a folder.

import { AccountForm, Field } from "./account_forms.js";
import { linkTo } from "./address.js";
import { copyKeys } from "./api.js";
import { number, plural } from "./format.js";
import { queryOf } from "./rights.js";
import { CopyCommand } from "./shell_commands.js";
import { Message, say } from "./widgets.js";
import { html, useRef, useState } from "./vendor/preact.js";

const FOLDER_NAME = { pattern: ".*/", title: "A name that ends with a slash" };

/** @param tooLarge the refusal of a copy. Its command is shown only for the `target` that was found to be unused. */
const CopyFields = ({ field, source, isFolder, tooLarge }) => html`
  <${Field} label="Name of the copy" required ...${isFolder ? FOLDER_NAME : {}} ...${field("target")} />
  <p class="note">A copy overwrites nothing${isFolder && ", and includes subfolders"}. Keys with a lease are left out.</p>
  ${tooLarge?.target === field("target").value &&
  html`<${Message}>
    <p><strong>Nothing was copied:</strong> the folder is too large for one transaction${tooLarge.limit && ` (${tooLarge.limit})`}.</p>
    <p>This command copies it in parts, so other clients can see an incomplete copy.</p>
    <${CopyCommand} source=${source} target=${tooLarge.target} />
  </${Message}>`}
`;

/** @param range `{ key }` or `{ prefix }`. */
export function Copy({ range, rights, onChanged }) {
  const [isOpen, setOpen] = useState(false);
  const [tooLarge, setTooLarge] = useState(null);
  const link = useRef(); // of the copy
  const isFolder = range.key === undefined;
  const source = range.key ?? range.prefix;
  const save = async ({ target }) => {
    setTooLarge(null);
    const written = isFolder ? { prefix: target } : { key: target };
    const copied = await copyKeys(queryOf(range), source, written).catch(rights.explainWrite(written)).catch((error) => {
      if (!isFolder || !error.isTooLarge) throw error;
      setTooLarge({ target, limit: error.message.match(/limits\.\w+/)?.[0] }); // the rest may describe only the first keys
    });
    if (!copied) return false;
    const { count, leased } = copied;
    say(`${plural(count, "key was", "keys were")} copied${leased ? `, and ${number(leased)} with a lease left out` : ""}.`);
    link.current = linkTo(isFolder ? "folder" : "keys", target);
    onChanged();
  };
  const close = () => (setOpen(false), setTooLarge(null), link.current && (location.hash = link.current));
  return html`
    <button type="button" onClick=${() => setOpen(true)}>Copy</button>
    ${isOpen &&
    html`<${AccountForm} title="Copy this ${isFolder ? "folder" : "key"}" action="Copy" initial=${{ target: source }} Fields=${CopyFields} source=${source} isFolder=${isFolder} tooLarge=${tooLarge} onSave=${save} onClose=${close} />`}
  `;
}
