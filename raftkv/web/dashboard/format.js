// Numbers, times and sizes as text.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

export const number = (value) => (Number.isFinite(value) ? whole.format(Math.round(value)) : "–");

/** Return a rate or another measured value with at least two digits. */
export const measure = (value) => (value < 100 ? short.format(value) : number(value));

export const plural = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;

export function bytes(size) {
  if (size < 1024) return plural(size, "byte");
  const power = Math.min(4, Math.floor(Math.log2(size) / 10));
  return `${measure(size / 1024 ** power)} ${" KMGT"[power]}iB`;
}

/** Return a time in its largest unit, and the next one below ten of it: `4 min`, `1 h 5 min`. */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return "–";
  const units = [[86_400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const place = Math.max(0, units.findIndex(([size]) => seconds >= size));
  if (seconds < 1) return "0 s";
  const [size, unit] = units[place];
  const count = Math.floor(seconds / size);
  const next = units[place + 1];
  const rest = next && count < 10 ? Math.floor((seconds % size) / next[0]) : 0;
  return `${count} ${unit}` + (rest ? ` ${rest} ${next[1]}` : "");
}

/** Return a time of the API in the local time zone, as `2030-01-31 14:05:09`, which is the Swedish format. */
export const moment = (text) => new Date(text).toLocaleString("sv");
