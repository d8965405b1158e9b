// The place in the dashboard, as the address has it: #VIEW@NAMESPACE/ITEM. The last two are optional.

import { fromUrl, toUrl } from "./binary_keys.js";

export const DEFAULT_NAMESPACE = "default";

/** Return the current place. `item` is a key, a folder or a part of the view. */
export function place() {
  const [, view, namespace, item] = location.hash.match(/^#?([^@/]*)(?:@([^/]*))?(?:\/(.*))?/);
  const found = { view, namespace: namespace || DEFAULT_NAMESPACE, item: item && fromUrl(item) };
  // A key can have the name of a folder. Without its final slash, a folder would include the keys of others.
  return view === "folder" ? { ...found, view: "keys", isFolder: true, item: item ? found.item.replace(/\/?$/, "/") : "" } : found;
}

/** Return the link to a place, by default in the current namespace. */
export const linkTo = (view, item, namespace = place().namespace) =>
  `#${view}${namespace === DEFAULT_NAMESPACE ? "" : `@${namespace}`}${item === undefined ? "" : `/${toUrl(item)}`}`;
