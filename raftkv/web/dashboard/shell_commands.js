// Commands that the user can paste into sh, bash, zsh or fish. A name stays one argument, whatever it contains.

import { place } from "./address.js";
import { rawOf } from "./binary_keys.js";
import { html } from "./vendor/preact.js";

const octal = (byte) => `\\${byte.charCodeAt(0).toString(8).padStart(3, "0")}`;

/** Return a word for the shell. It must not end with a line feed, which `$(…)` drops. */
function quoted(word) {
  if (/^[\w./:-]+$/.test(word)) return word;
  if (/(?! )[\p{C}\p{Z}]/u.test(word)) return `"$(printf '${rawOf(word).replace(/[^\w./]/g, octal)}')"`;
  return `'${word.replace(/['\\]/g, "'\\$&'")}'`; // fish also reads a backslash within single quotes
}

/** Return the command that exports a folder and imports the keys that do not exist, at the node and in the namespace of this page. */
function pipeline(prefix, options) {
  if ([prefix, ...options].join().includes("\0")) return html`<p>There is no command for this folder, since a shell cannot pass the byte 0.</p>`;
  const address = location.pathname === "/" ? location.origin : "HOST:PORT"; // the command cannot use a path of a proxy
  const where = ["-a", address, "--namespace", place().namespace]; // also the default one, which RAFTKV_NAMESPACE would replace
  const exporting = ["raftkv", "export", ...where, "--skip-leased", ...options, ...(prefix.startsWith("-") ? ["--"] : []), prefix];
  const commands = [exporting, ["raftkv", "import", ...where, "--if-absent"]];
  return html`<code class="command">${commands.map((words) => words.map(quoted).join(" ")).join(" | ")}</code>`;
}

export const RestoreCommand = ({ prefix, revision }) => pipeline(prefix, ["--deleted-at", String(revision)]);

export const CopyCommand = ({ source, target }) => pipeline(source, ["--dest-prefix", target]);
