// Loads a folder or the results of a search. Pages come in no order: the first is shown at once, and all are sorted at the end.
import { api } from "../api/client";
import { FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
import { ms } from "../lib/format";
import { nameOf } from "../lib/paths";
import type { Moment } from "./moment";

const FIRST_PAGE = 100;
const PAGE = 1000;
export const RESULTS_MAX = 10_000;
const collator = new Intl.Collator(undefined, { numeric: true });

export interface Listing {
  items: Item[];
  /** How many have arrived; more than `items` while the listing is loading. */
  count: number;
}

export async function list(
  path: string,
  search: string | undefined,
  moment: Moment | undefined,
  signal: AbortSignal,
  show: (partial: Listing) => void = () => {},
): Promise<Listing> {
  const items: Item[] = [];
  let shown: Item[] = [];
  let pageToken = "";
  do {
    const size = pageToken ? PAGE : FIRST_PAGE;
    const matching = { case: search?.match(/[*?]/) ? "glob" : "contains", value: search?.normalize() ?? "" } as const;
    const page = search
      ? await api.files.find({ path, ...moment, pageToken, matching, ignoreCase: true, limit: size }, { signal })
      : await api.files.list({ path, ...moment, pageToken, pageSize: size }, { signal });
    items.push(...page.files);
    pageToken = page.nextPageToken;
    if (shown.length < FIRST_PAGE) shown = [...items];
    if (pageToken) show({ items: shown, count: items.length });
  } while (pageToken && !(search && items.length >= RESULTS_MAX));
  return { items, count: items.length };
}

/** `order` is `name`, `size` or `modified`, with a minus for descending. Folders come first. */
export function sorted(items: Item[], order = "name"): Item[] {
  const sign = order.startsWith("-") ? -1 : 1;
  const keyed = items.map((item) => ({
    item,
    group: item.kind === FileKind.DIRECTORY ? 0 : 1,
    value: order.endsWith("size") ? Number(item.length) : order.endsWith("modified") ? ms(item.modifiedAt) : 0,
    name: nameOf(item.path),
  }));
  keyed.sort((a, b) => a.group - b.group || sign * (a.value - b.value || collator.compare(a.name, b.name)));
  return keyed.map(({ item }) => item);
}
