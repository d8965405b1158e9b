// Keys that are not UTF-8. Each invalid byte is a lone surrogate from U+DC80 to U+DCFF, so every key is a string.
// `raw` is a string with one character for each byte, as `atob` returns it.

const CHARACTER_OR_BYTE =
  /[\xc2-\xdf][\x80-\xbf]|(?:\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|[\xe1-\xec\xee\xef][\x80-\xbf])[\x80-\xbf]|(?:\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf]{2}|[\x80-\xff]/g;
const BYTE = /[\udc80-\udcff]/u;
const ENCODED_FIELD = /^(key|keys|folders|prefix|start|end)_base64$/;

const percent = (raw) => Array.from(raw, (byte) => `%${byte.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0")}`).join("");

const keyOf = (raw) =>
  raw.replace(CHARACTER_OR_BYTE, (found) => (found.length > 1 ? decodeURIComponent(percent(found)) : String.fromCharCode(0xdc00 + found.charCodeAt(0))));

/** Return the byte that a character stands for; undefined for an ordinary character. */
export const byteOf = (character) => (BYTE.test(character) ? character.charCodeAt(0) - 0xdc00 : undefined);

/** Return the bytes of a key. They sort as the store's keys do; JavaScript's own order differs above U+FFFF. */
export const rawOf = (key) =>
  key.replace(/[^\0-\x7f]/gu, (character) => String.fromCharCode(...(BYTE.test(character) ? [byteOf(character)] : new TextEncoder().encode(character))));

/** Like `encodeURIComponent` and `decodeURIComponent`, for any key. A percent sign without digits stays. */
export const toUrl = (key) => rawOf(key).replace(/[^\w.!~*'()-]/g, percent);
export const fromUrl = (text) => keyOf(rawOf(text).replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16))));

/** Return the field for a key, or for another bound of a range, in a request. */
export const keyField = (key, name = "key") => (BYTE.test(key) ? { [`${name}_base64`]: btoa(rawOf(key)) } : { [name]: key });

/** Replace the escaped keys in an object of a response by the exact ones; a reviver for `JSON.parse`. */
export function withExactKeys(name, value) {
  for (const field of value?.constructor === Object ? Object.keys(value) : []) {
    const [, plain] = field.match(ENCODED_FIELD) ?? [];
    if (plain) value[plain] = Array.isArray(value[field]) ? value[field].map(atob).map(keyOf) : keyOf(atob(value[field]));
  }
  return value;
}
