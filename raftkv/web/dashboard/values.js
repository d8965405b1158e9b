// Values as people read and edit them. Nothing here changes a value: what is shown is derived, and edits are exact.

const encoder = new TextEncoder();
// In valid JSON or its beginning: a name with its colon, a string, or a number or constant.
const JSON_PART = /("[^"\\]*(?:\\.[^"\\]*)*"?)(\s*:)?|[^\s"{}[\],:]+/g;

/** Return the bytes of a record's value. */
export const bytesOf = (record) =>
  record.value_base64 === undefined
    ? encoder.encode(record.value)
    : Uint8Array.from(atob(record.value_base64), (character) => character.charCodeAt(0));

/** Return bytes in Base64. */
export function base64Of(bytes) {
  let text = "";
  for (let start = 0; start < bytes.length; start += 8192) text += String.fromCharCode(...bytes.subarray(start, start + 8192));
  return btoa(text);
}

/**
 * Return how a value is edited: the text for a text field, and what to store for that text after an edit.
 *
 * Text fields replace carriage returns. So these are restored if they end every line, as in files from Windows. A value
 * with other ones, and one that is not UTF-8, is edited in Base64.
 */
export function editorOf(record) {
  const text = record.value;
  const lines = text?.split("\r\n") ?? [];
  if (text !== undefined && !text.includes("\r")) return { text, stored: (edited) => ({ value: edited }) };
  if (lines.length && !lines.some((line) => /[\r\n]/.test(line)))
    return { text: lines.join("\n"), stored: (edited) => ({ value: edited.replaceAll("\n", "\r\n") }) };
  return { text: base64Of(bytesOf(record)), isBase64: true, stored: (edited) => ({ value_base64: edited.replace(/\s/g, "") }) };
}

/** Return why a text is not JSON, or null if it is. */
export function jsonMistake(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/**
 * Return a JSON object or array with line breaks and indentation, null for any other text.
 *
 * Only white space changes: `JSON.stringify` would round large numbers and drop duplicate names.
 */
export function indentedJson(text) {
  if (!/^\s*[[{]/.test(text) || jsonMistake(text)) return null;
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s"{}[\],:]+/g);
  const line = () => "\n" + "  ".repeat(Math.min(depth, 30));
  let depth = 0;
  let result = "";
  tokens.forEach((token, place) => {
    const isEmpty = "}]".includes(tokens[place + 1]) && "{[".includes(token);
    const closesEmpty = "}]".includes(token) && "{[".includes(tokens[place - 1]);
    if (isEmpty || closesEmpty) result += token;
    else if ("{[".includes(token)) (depth += 1), (result += token + line());
    else if ("}]".includes(token)) (depth -= 1), (result += line() + token);
    else if (token === ",") result += token + line();
    else result += token === ":" ? ": " : token;
  });
  return result;
}

/** Split JSON, or its beginning, into pairs of a text and its kind: `name`, `string`, `literal`, or none between them. */
export function jsonParts(text) {
  const parts = [];
  let end = 0;
  for (const { 0: whole, 1: quoted, 2: colon, index } of text.matchAll(JSON_PART)) {
    parts.push([text.slice(end, index)], [quoted ?? whole, colon ? "name" : quoted ? "string" : "literal"]);
    end = index + (quoted ?? whole).length;
  }
  return [...parts, [text.slice(end)]];
}

/** Return lines with the offset, the bytes in hexadecimal, and the visible ASCII characters. */
export function hexLines(bytes, width = 16) {
  const lines = [];
  for (let start = 0; start < bytes.length; start += width) {
    const row = [...bytes.subarray(start, start + width)];
    const codes = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const characters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${start.toString(16).padStart(6, "0")}  ${codes.padEnd(3 * width)} ${characters}`);
  }
  return lines.join("\n");
}
