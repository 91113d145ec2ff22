// What can be done with selected items. The toolbar, the menu and the keys share this list.
import { Copy, Download, FolderInput, Globe, History, Info, Pencil, Send, Trash2, UserPlus } from "lucide-preact";
import { api } from "../api/client";
import { messageOf } from "../api/errors";
import { FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
import { forEach } from "../lib/async";
import { count, quoted } from "../lib/format";
import { refresh } from "../lib/load";
import { checkedName, join, nameOf, parentOf, splitName } from "../lib/paths";
import { go, href, route, setQuery } from "../lib/route";
import { askForRecipient } from "../people/conversations";
import { publish } from "../people/published";
import { download } from "../transfers/downloads";
import { Field } from "../ui/basics";
import { ask } from "../ui/dialogs";
import type { Action } from "../ui/menu";
import { toast } from "../ui/toasts";
import { askAbout, type Effects, hasEffects, reportUnexpected } from "./effects";
import type { Moment } from "./moment";
import { type Base, baseOf, find, freePath } from "./names";
import { pick } from "./picker";

/** Deleting more items than this at once needs a confirmation. */
const UNCONFIRMED_MAX = 20;
const LINK_PATHS_MAX = 10_000;

export interface Context {
  canWrite: boolean;
  canShare: boolean;
  moment?: Moment;
  /** The number of items in the folder; unknown for search results. */
  total?: number;
}

export function linkTo(item: Item): string {
  const { path, query } = route.peek();
  if (item.kind !== FileKind.DIRECTORY) return href("files", path, { ...query, preview: item.path });
  return href("files", item.path, { at: query.at, rev: query.rev, sort: query.sort });
}

export function open(item: Item): void {
  go(linkTo(item));
}

function described(items: Item[]): string {
  return items.length === 1 && items[0] ? quoted(nameOf(items[0].path)) : count(items.length, "item");
}

const VERBS = { Move: "Moved", Copy: "Copied", Delete: "Deleted", Restore: "Restored" };

function reportFailures(verb: keyof typeof VERBS, failed: [Item, unknown][]): void {
  if (!failed[0]) return;
  const text = `Could not ${verb.toLowerCase()} ${described(failed.map(([item]) => item))}. ${messageOf(failed[0][1])}`;
  toast({ text, isError: true });
}

/** Changes each item, and reports what worked and what did not. */
async function changeAll(
  items: Item[],
  verb: keyof typeof VERBS,
  change: (item: Item) => Promise<unknown>,
  undo?: (done: Item[]) => Promise<unknown>,
): Promise<void> {
  const { done, failed } = await forEach(items, change);
  refresh();
  if (done.length > 0) toast({ text: `${VERBS[verb]} ${described(done)}.`, undo: undo && (() => undo(done)) });
  reportFailures(verb, failed);
}

/** The same, after a dry run for each item. Asks first if any of them changes access. */
async function placeAll(
  items: Item[],
  verb: keyof typeof VERBS,
  place: (item: Item, dryRun: boolean) => Promise<Effects>,
  undo?: (done: Item[]) => Promise<unknown>,
): Promise<void> {
  const [expected, actual]: [Effects["access"], Effects["access"]] = [[], []];
  const { done: possible, failed } = await forEach(items, async (item) =>
    expected.push(...(await place(item, true)).access),
  );
  reportFailures(verb, failed);
  const question = { title: `${verb} ${described(possible)}?`, effects: { access: expected }, actions: [verb] };
  if (hasEffects(question.effects) && !(await askAbout(question))) return;
  if (verb === "Copy" && possible.length > 0) toast({ text: `Copying ${described(possible)}…` });
  await changeAll(possible, verb, async (item) => actual.push(...(await place(item, false)).access), undo);
  reportUnexpected(expected, actual);
}

export function newFolder(base: Base): Promise<void> {
  return ask({
    title: "New folder",
    body: <Field label="Name" name="name" required />,
    action: "Create",
    run: (value) => api.files.makeDirectory({ path: join(base.path, checkedName(value("name").trim())), base }),
  });
}

function rename({ path, kind }: Item): Promise<void> {
  const name = nameOf(path);
  const stem = kind === FileKind.DIRECTORY ? name : splitName(name)[0];
  return ask({
    title: "Rename",
    body: (
      <Field
        label="Name"
        name="name"
        defaultValue={name}
        required
        onFocus={(event) => event.currentTarget.setSelectionRange(0, stem.length)}
      />
    ),
    action: "Rename",
    run: (value) => moveTo(path, join(parentOf(path), checkedName(value("name")))),
  });
}

/** Never replaces an item at the destination. */
async function moveTo(from: string, to: string, dryRun = false): Promise<Effects> {
  if (from !== to && (await find(to))) throw new Error("An item with this name already exists");
  const effects = await api.files.move({ from, to, ifTargetEtag: "", dryRun });
  if (!dryRun && route.peek().query.item === from) setQuery({ item: to });
  return effects;
}

async function move(items: Item[], from: string): Promise<void> {
  const target = await pick({ title: `Move ${described(items)}`, action: "Move here", from });
  if (!target) return;
  const moved = (item: Item): string => join(target, nameOf(item.path));
  await placeAll(
    items,
    "Move",
    (item, dryRun) => moveTo(item.path, moved(item), dryRun),
    (done) => placeAll(done, "Move", (item, dryRun) => moveTo(moved(item), item.path, dryRun)),
  );
}

async function copy(items: Item[], from: string): Promise<void> {
  const target = await pick({ title: `Copy ${described(items)}`, action: "Copy here", from });
  if (!target) return;
  const base = baseOf((await api.files.stat({ path: target })).file);
  await placeAll(items, "Copy", async ({ path }, dryRun) => {
    const wanted = join(target, nameOf(path));
    const to = (await find(wanted)) ? await freePath(wanted) : wanted;
    return api.files.copy({ from: path, to, base, recursive: true, ifTargetEtag: "", dryRun });
  });
}

function remove(items: Item[]): Promise<void> {
  const run = (): Promise<void> => {
    if (items.some(({ path }) => path === route.peek().query.item)) setQuery({ item: undefined, tab: undefined });
    return changeAll(
      items,
      "Delete",
      ({ path, etag }) => api.files.remove({ path, recursive: true, ifEtag: etag }),
      (done) => placeAll(done, "Restore", ({ path }, dryRun) => api.files.restore({ path, dryRun })),
    );
  };
  if (items.length <= UNCONFIRMED_MAX) return run();
  const body = <p>You can restore them from the trash.</p>;
  return ask({ title: `Delete ${described(items)}?`, body, action: "Delete", isDangerous: true, run });
}

/** A link takes a limited number of paths, so a large folder that is selected whole is downloaded as that folder. */
function pathsOf(items: Item[], { total }: Context): string[] {
  const paths = items.map((item) => item.path);
  if (paths.length <= LINK_PATHS_MAX) return paths;
  if (paths.length === total) return [parentOf(paths[0] ?? "")];
  throw new Error(`Select at most ${count(LINK_PATHS_MAX, "item")}, or all of the folder`);
}

export function actionsFor(items: Item[], context: Context): Action[] {
  const { canWrite, canShare, moment } = context;
  const [item] = items;
  if (!item) return [];
  const [isOne, from] = [items.length === 1, parentOf(item.path)];
  const panel = (tab: string) => (): void => setQuery({ item: item.path, tab });
  const actions: [boolean, Action][] = [
    [true, { label: "Download", icon: Download, run: () => download({ paths: pathsOf(items, context), ...moment }) }],
    [isOne && !moment, { label: "Share", icon: UserPlus, run: panel("sharing") }],
    [isOne && canWrite, { label: "Rename", icon: Pencil, run: () => rename(item) }],
    [canWrite, { label: "Move", icon: FolderInput, run: () => move(items, from) }],
    [!moment, { label: "Copy", icon: Copy, run: () => copy(items, from) }],
    [isOne && !moment, { label: "Send", icon: Send, run: () => askForRecipient(item.path) }],
    [isOne && canShare, { label: "Publish", icon: Globe, run: () => publish(item.path) }],
    [isOne, { label: "Versions", icon: History, run: panel("versions") }],
    [isOne, { label: "Details", icon: Info, run: panel("details") }],
    [canWrite, { label: "Delete", icon: Trash2, run: () => remove(items) }],
  ];
  return actions.filter(([applies]) => applies).map(([, action]) => action);
}
