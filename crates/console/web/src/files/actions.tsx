// What can be done with selected items. The toolbar, the menu and the keys share this list.
import { Copy, Download, FolderInput, Globe, History, Info, Pencil, Send, Trash2, UserPlus } from "lucide-preact";
import { api } from "../api/client";
import { messageOf } from "../api/errors";
import { type AccessEffect, FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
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
import type { Moment } from "./moment";
import { find, freePath } from "./names";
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

/** Changes each item, and reports what worked and what did not. */
async function changeAll(
  items: Item[],
  [verb, past]: [string, string],
  change: (item: Item) => Promise<unknown>,
  revert?: (item: Item) => Promise<unknown>,
): Promise<void> {
  const { done, failed } = await forEach(items, change);
  refresh();
  const undo = revert && (() => changeAll(done, ["restore", "Restored"], revert));
  if (done.length > 0) toast({ text: `${past} ${described(done)}.`, undo });
  if (!failed[0]) return;
  const text = `Could not ${verb} ${described(failed.map(([item]) => item))}. ${messageOf(failed[0][1])}`;
  toast({ text, isError: true });
}

export function reportAccess(effects: AccessEffect[]): void {
  for (const change of ["lost", "gained"] as const) {
    const names = new Set(effects.flatMap((effect) => effect[change]));
    if (names.size > 0) toast({ text: `${[...names].join(", ")} ${change} access.` });
  }
}

export function newFolder(directory: string): Promise<void> {
  return ask({
    title: "New folder",
    body: <Field label="Name" name="name" required />,
    action: "Create",
    run: (value) => api.files.makeDirectory({ path: join(directory, checkedName(value("name").trim())) }),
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
async function moveTo(from: string, to: string): Promise<void> {
  if (from !== to && (await find(to))) throw new Error("An item with this name already exists");
  reportAccess((await api.files.move({ from, to, ifTargetEtag: "" })).access);
  if (route.peek().query.item === from) setQuery({ item: to });
}

async function move(items: Item[], from: string): Promise<void> {
  const target = await pick({ title: `Move ${described(items)}`, action: "Move here", from, showsGains: true });
  if (!target) return;
  const moved = (item: Item): string => join(target, nameOf(item.path));
  await changeAll(
    items,
    ["move", "Moved"],
    (item) => moveTo(item.path, moved(item)),
    (item) => moveTo(moved(item), item.path),
  );
}

async function copy(items: Item[], from: string): Promise<void> {
  const target = await pick({ title: `Copy ${described(items)}`, action: "Copy here", from, showsGains: true });
  if (!target) return;
  toast({ text: `Copying ${described(items)}…` });
  await changeAll(items, ["copy", "Copied"], async ({ path }) => {
    const wanted = join(target, nameOf(path));
    const to = (await find(wanted)) ? await freePath(wanted) : wanted;
    await api.files.copy({ from: path, to, recursive: true, ifTargetEtag: "" });
  });
}

function remove(items: Item[]): Promise<void> {
  const run = (): Promise<void> => {
    if (items.some(({ path }) => path === route.peek().query.item)) setQuery({ item: undefined, tab: undefined });
    return changeAll(
      items,
      ["delete", "Deleted"],
      ({ path, etag }) => api.files.remove({ path, recursive: true, ifEtag: etag }),
      ({ path }) => api.files.restore({ path }),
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
