// The notice for keys that `raftkv apply` manages. It lists those of `shop/` in `shop.applied`.

import { readRecords } from "./api.js";
import { useRepeated } from "./live.js";
import { jsonMistake } from "./values.js";
import { Message } from "./widgets.js";
import { html, useMemo } from "./vendor/preact.js";

/** Return the notice for a `{ key }` or `{ prefix }`; nothing if it has no such key, or the user may not read the list. */
export function useManagedNotice({ key, prefix }, rights, version) {
  const name = key ?? prefix;
  const lists = [...name.matchAll(/\//g)].map(({ index }) => `${name.slice(0, index)}.applied`).filter((list) => rights.allows("read", { key: list }));
  const includes = (list) => {
    const digests = lists.includes(list?.key) && list.value && !jsonMistake(list.value) && JSON.parse(list.value)?.sha256;
    if (!digests) return false;
    const rest = name.slice(list.key.lastIndexOf(".") + 1);
    return Object.keys(digests).some((applied) => (key ? applied === rest : applied.startsWith(rest)));
  };
  const { data: records } = useRepeated(() => readRecords(lists), 0, [version, JSON.stringify(lists)]);
  const isManaged = useMemo(() => records?.some(includes), [records, name]);
  const what = key ? "this key. An edit" : "keys of this folder. A change";
  return isManaged && html`<${Message} kind="warning"><code>raftkv apply</code> manages ${what} will stop the next deploy, unless that has <code>--keep</code>.</${Message}>`;
}
