// The Files screen: a folder, or a search in it.
import {
  ChevronRight,
  FileUp,
  FolderOpen,
  FolderPlus,
  FolderUp,
  History,
  Info,
  SearchX,
  Upload,
  X,
} from "lucide-preact";
import type { VNode } from "preact";
import { useEffect, useMemo, useState } from "preact/hooks";
import { api } from "../api/client";
import { reasonOf } from "../api/errors";
import { user } from "../api/session";
import { FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
import { count, quoted } from "../lib/format";
import { useLoad } from "../lib/load";
import { nameOf, parentOf } from "../lib/paths";
import { go, href, type Query, route, setQuery } from "../lib/route";
import { dropped, pickFiles } from "../transfers/select";
import { upload } from "../transfers/uploads";
import { Button, Name, useTitle } from "../ui/basics";
import { showMenu } from "../ui/menu";
import { Empty, Show } from "../ui/states";
import { attempt } from "../ui/toasts";
import { actionsFor, type Context, newFolder } from "./actions";
import { Grid } from "./grid";
import { type Listing, list, RESULTS_MAX, sorted } from "./listing";
import { askForMoment, MomentBar, momentOf } from "./moment";
import { baseOf } from "./names";
import { Panel } from "./panel";
import { Preview } from "./preview";

export function currentFolder(): string {
  const { page, path } = route.value;
  return (page === "files" && path.replace(/(.)\/+$/, "$1")) || `/${user.value.name}`;
}

function Breadcrumbs({ path, query }: { path: string; query: Query }): VNode {
  const names = path.split("/").filter(Boolean);
  const label = (name: string, index: number): string => (index === 0 && name === user.value.name ? "My files" : name);
  return (
    <nav class="breadcrumbs" aria-label="Folder">
      {names.slice(0, query.q ? undefined : -1).map((name, index) => (
        <span key={String(index)}>
          <a href={href("files", `/${names.slice(0, index + 1).join("/")}`, { at: query.at, rev: query.rev })}>
            <Name text={label(name, index)} />
          </a>
          <ChevronRight size={16} />
        </span>
      ))}
      <h1>
        {query.q ? (
          `Results for ${quoted(query.q)}`
        ) : (
          <Name text={label(names.at(-1) ?? "All homes", names.length - 1)} />
        )}
      </h1>
    </nav>
  );
}

function FolderActions({ path, folder, context }: { path: string; folder?: Item; context: Context }): VNode {
  const uploads = [
    {
      label: "Upload files",
      icon: FileUp,
      run: async () => upload(baseOf(folder), await pickFiles({ multiple: true })),
    },
    {
      label: "Upload a folder",
      icon: FolderUp,
      run: async () => upload(baseOf(folder), await pickFiles({ webkitdirectory: true })),
    },
  ];
  return (
    <div class="actions compact">
      <Button label="About this folder" icon={Info} look="icon" onClick={() => setQuery({ item: path })} />
      {!context.moment && <Button label="View as of" icon={History} onClick={askForMoment} />}
      {context.canWrite && <Button label="New folder" icon={FolderPlus} onClick={() => newFolder(baseOf(folder))} />}
      {context.canWrite && (
        <Button
          label="Upload"
          icon={Upload}
          look="primary"
          onClick={(event) => showMenu(uploads, event.currentTarget)}
        />
      )}
    </div>
  );
}

/** Uploads what is dropped anywhere in the window. Returns whether files are being dragged over it. */
function useDrop(folder: Item | undefined): boolean {
  const [isOver, setOver] = useState(false);
  useEffect(() => {
    const control = new AbortController();
    const options = { signal: control.signal };
    const onDrop = ({ dataTransfer }: DragEvent): void => {
      setOver(false);
      if (!dataTransfer?.types.includes("Files")) return;
      void attempt(async () => upload(baseOf(folder), await dropped(dataTransfer)));
    };
    addEventListener(
      "dragover",
      (event) => setOver(Boolean(folder && event.dataTransfer?.types.includes("Files"))),
      options,
    );
    addEventListener("dragleave", (event) => event.relatedTarget || setOver(false), options);
    addEventListener("drop", onDrop, options);
    return () => control.abort();
  }, [folder]);
  return isOver;
}

function FolderPreview({ path, items, context }: { path: string; items: Item[]; context: Context }): VNode {
  const files = useMemo(() => items.filter((item) => item.kind === FileKind.FILE), [items]);
  const at = files.findIndex((item) => item.path === path);
  const step = (to?: Item): (() => void) | undefined =>
    at >= 0 && to ? () => setQuery({ preview: to.path }) : undefined;
  return (
    <Preview
      path={path}
      name={nameOf(path)}
      moment={context.moment}
      previous={step(files[at - 1])}
      next={step(files[at + 1])}
      onClose={() => setQuery({ preview: undefined })}
    />
  );
}

function Folder({ path, query }: { path: string; query: Query }): VNode {
  const moment = momentOf(query);
  const keys = [path, query.q, query.at, query.rev];
  const listing = useLoad<Listing>((signal, show) => list(path, query.q, moment, signal, show), keys);
  const stat = useLoad((signal) => api.files.stat({ path, withAccess: true, ...moment }, { signal }), keys);
  const context = {
    canWrite: Boolean(stat.data?.canWrite),
    canShare: Boolean(stat.data?.canShare),
    moment,
    total: query.q ? undefined : listing.data?.count,
  };
  const items = useMemo(() => sorted(listing.data?.items ?? [], query.sort), [listing.data?.items, query.sort]);
  const [marked, setMarked] = useState(new Set<string>());
  const selected = useMemo(
    () => (marked.size > 0 ? items.filter((item) => marked.has(item.path)) : []),
    [items, marked],
  );
  const selection = useMemo(() => new Set(selected.map((item) => item.path)), [selected]);
  const select = (paths: Set<string>): void => {
    setMarked(paths);
    if (query.item && paths.size === 1) setQuery({ item: [...paths][0] });
  };
  const writable = context.canWrite ? stat.data?.file : undefined;
  const isOver = useDrop(writable);
  // A link to a file opens it in its folder.
  const isFile = ["NOT_A_DIRECTORY", "NOT_A_FILE"].includes(reasonOf(listing.error));
  useEffect(() => {
    if (isFile)
      go(href("files", parentOf(path), { ...query, preview: query.item ? undefined : path }), { replace: true });
  }, [isFile]);

  const empty = query.q ? (
    <Empty icon={SearchX} title="No names match">
      Search covers the names in this folder and below it.
    </Empty>
  ) : (
    <Empty icon={FolderOpen} title={moment ? "This folder was empty" : "This folder is empty"}>
      {context.canWrite && "Drop files or folders here, or choose Upload."}
    </Empty>
  );
  const total = listing.data?.count ?? 0;
  return (
    <div class={`folder ${isOver ? "over" : ""}`}>
      <div class="heading">
        <Breadcrumbs path={path} query={query} />
        {selected.length === 0 ? (
          <FolderActions path={path} folder={writable} context={context} />
        ) : (
          <div class="actions compact selection" role="toolbar" aria-label="Selection">
            {actionsFor(selected, context).map(({ label, icon, run }, index) => (
              <Button key={label} label={label} icon={icon} look={index < 2 ? "quiet" : "icon"} onClick={run} />
            ))}
            <Button label="Clear selection" icon={X} look="icon" onClick={() => select(new Set())} />
          </div>
        )}
      </div>
      {moment && <MomentBar path={path} query={query} moment={moment} />}
      <Show loaded={isFile ? { isLoading: true } : { ...listing, data: listing.data && items }} empty={empty}>
        {() => (
          <>
            <Grid
              items={items}
              context={context}
              order={query.sort ?? "name"}
              showsFolders={Boolean(query.q)}
              isComplete={!listing.isLoading}
              selection={selection}
              select={select}
            />
            <p class="summary" aria-live={listing.isLoading ? "off" : "polite"}>
              {listing.isLoading ? `Loading… ${count(total, "item")} so far` : count(total, "item")}
              {query.q && total >= RESULTS_MAX && "; there may be more, so refine the search"}
              {selected.length > 0 && ` · ${selected.length.toLocaleString()} selected`}
            </p>
          </>
        )}
      </Show>
      {query.preview && <FolderPreview path={query.preview} items={items} context={context} />}
    </div>
  );
}

export function Files(): VNode {
  const [path, { query }] = [currentFolder(), route.value];
  useTitle("Files");
  return (
    <div class="files">
      <Folder key={`${path}?${query.q}`} path={path} query={query} />
      {query.item && <Panel path={query.item} />}
    </div>
  );
}
