// Routes are in the fragment, which browsers do not send, so no proxy logs a name.
import { signal } from "@preact/signals";

export interface Route {
  page: string;
  /** What follows the page, such as `/alice/docs`; may be empty. */
  path: string;
  query: Query;
}
export type Query = Record<string, string | undefined>;

function decoded(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function parse(): Route {
  const [, page = "", path = "", query = ""] = location.hash.match(/^#\/([^/?]*)([^?]*)\??(.*)$/) ?? [];
  return { page: page || "files", path: decoded(path), query: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = signal(parse());
addEventListener("hashchange", () => {
  route.value = parse();
});

export function href(page: string, path = "", query: Query = {}): string {
  const set = Object.entries(query).filter((entry): entry is [string, string] => Boolean(entry[1]));
  const search = set.length > 0 ? `?${new URLSearchParams(set)}` : "";
  return `#/${page}${path.split("/").map(encodeURIComponent).join("/")}${search}`;
}

export function go(target: string, { replace = false } = {}): void {
  history[replace ? "replaceState" : "pushState"](null, "", target);
  route.value = parse();
}

/** Changes parts of the query without a new history entry. */
export function setQuery(changes: Query): void {
  const { page, path, query } = route.peek();
  go(href(page, path, { ...query, ...changes }), { replace: true });
}
