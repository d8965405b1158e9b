// The place in the dashboard, as the address has it: #VIEW@NAMESPACE/ITEM. The last two are optional.

export const DEFAULT_NAMESPACE = "default";

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // typed by hand, with a literal percent sign
  }
}

/** Return the current place. `item` is a key or a part of the view. */
export function place() {
  const [, view, namespace, item] = location.hash.match(/^#?([^@/]*)(?:@([^/]*))?(?:\/(.*))?/);
  return { view, namespace: namespace || DEFAULT_NAMESPACE, item: item && decoded(item) };
}

/** Return the link to a place, by default in the current namespace. */
export const linkTo = (view, item, namespace = place().namespace) =>
  `#${view}${namespace === DEFAULT_NAMESPACE ? "" : `@${namespace}`}${item === undefined ? "" : `/${encodeURIComponent(item)}`}`;
