// The place in the dashboard, as the address has it: #VIEW@NAMESPACE/ITEM?NAME=VALUE&NAME=VALUE. All but the view are optional.

import { fromUrl, toUrl } from "./binary_keys.js";

export const DEFAULT_NAMESPACE = "default";

/** Return the current place. `item` is a key, a folder or a part of the view, and `filters` has what the user has typed or chosen to narrow a list. */
export function place() {
  const [, path, query] = location.hash.match(/^#?(.*?)(?:\?((?:search|by|range|prefix|user|from_revision)=.*))?$/); // a typed key may have a "?"
  const [, view, namespace, item] = path.match(/^([^@/]*)(?:@([^/]*))?(?:\/(.*))?/);
  const filters = Object.fromEntries(query?.split("&").map((pair) => pair.split("=").map(fromUrl)) ?? []);
  const found = { view, namespace: namespace || DEFAULT_NAMESPACE, item: item && fromUrl(item), filters };
  // A key can have the name of a folder. Without its final slash, a folder would include the keys of others.
  return view === "folder" ? { ...found, view: "keys", isFolder: true, item: item ? found.item.replace(/\/?$/, "/") : "" } : found;
}

/** Filters stay within their view, except that each part of the accounts has its own. */
const keepsFilters = (view) => view !== "accounts" && place().view === (view === "folder" ? "keys" : view);

/** Return the link to a place, by default in the current namespace. */
export function linkTo(view, item, namespace = place().namespace, filters = keepsFilters(view) ? place().filters : {}) {
  const query = Object.entries(filters).flatMap(([name, value]) => (value ? `${toUrl(name)}=${toUrl(value)}` : [])).join("&");
  return `#${view}${namespace === DEFAULT_NAMESPACE ? "" : `@${namespace}`}${item === undefined ? "" : `/${toUrl(item)}`}${query && `?${query}`}`;
}

/** Change some filters in the address, without a new step for the browser's Back. `shown` replaces other parts of the place. */
export function setFilters(changes, shown) {
  const { view, isFolder, item, namespace, filters } = { ...place(), ...shown };
  history.replaceState(history.state, "", linkTo(isFolder ? "folder" : view, item, namespace, { ...filters, ...changes }));
  dispatchEvent(new Event("filterchange"));
}

/** What the browser keeps with the present address, for its Back and a reload: the page of each list, and the place of a search. */
export const VISITED = {
  get: (name) => history.state?.[name],
  set: (name, value) => value !== VISITED.get(name) && history.replaceState({ ...history.state, [name]: value }, ""),
};
