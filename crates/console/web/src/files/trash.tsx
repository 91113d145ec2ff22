// The Trash screen.
import { RotateCcw, Trash2 } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { user } from "../api/session";
import { FileKind, GoneHow, type TrashItem } from "../gen/coffer/v1/files_pb";
import { count, quoted, size, visible, when } from "../lib/format";
import { refresh, useLoad, usePages } from "../lib/load";
import { homeOf, nameOf, parentOf } from "../lib/paths";
import { go, href, route } from "../lib/route";
import { Badge, Button, Field, Name, Notice, Page, Select, Table } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Empty, Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { ItemLink } from "./kinds";
import { restore } from "./restore";

/** Counting stops after this many pages of 256 items. */
const COUNTED_PAGES_MAX = 40;

async function bringBack(path: string, revision: bigint): Promise<void> {
  const to = await restore(path, revision);
  if (to) toast({ text: `Restored ${quoted(to)}.` });
}

async function countItems(path: string): Promise<string> {
  let [total, pageToken] = [0, ""];
  for (let pages = 0; pages < COUNTED_PAGES_MAX; pages++) {
    const page = await api.files.listTrash({ path, pageToken });
    total += page.items.length;
    pageToken = page.nextPageToken;
    if (!pageToken) return count(total, "item");
  }
  return `At least ${count(total, "item")}`;
}

async function empty(path: string): Promise<void> {
  const [items, { trashBytes, complete }] = await Promise.all([countItems(path), api.files.getHistorySize({ path })]);
  await ask({
    title: "Empty the trash?",
    body: (
      <>
        <p>
          <strong>
            {items} ({complete ? "" : "at least "}
            {size(trashBytes)})
          </strong>{" "}
          will be removed permanently, including the contents of deleted folders. You can cancel this during a waiting
          period, which is 24 hours unless your administrator has changed it.
        </p>
        <Field label="Your password" name="password" type="password" autocomplete="current-password" required />
      </>
    ),
    action: "Empty trash",
    isDangerous: true,
    run: (value) => api.files.purge({ path, password: value("password"), trash: true }),
  });
}

export function Trash(): VNode {
  const { name } = user.value;
  const path = route.value.path || `/${name}`;
  const home = homeOf(path);
  const groups = useLoad((signal) => api.permissions.listGroups({}, { signal }), []).data?.groups ?? [];
  const retention = useLoad(
    (signal) => api.files.listRetention({ group: home === name ? "" : home }, { signal }),
    [home],
  );
  const items = usePages(
    async (pageToken, signal) => {
      const page = await api.files.listTrash({ path, pageToken }, { signal });
      return [page.items, page.nextPageToken];
    },
    [path],
  );
  const homes: [string, string][] = [
    [name, "My files"],
    ...groups.map((group): [string, string] => [group.name, group.name]),
  ];
  const canPurge = home === name || groups.some((group) => group.name === home && group.admin);
  const actions = (
    <>
      {groups.length > 0 && (
        <Select
          label="Trash of"
          hideLabel
          options={homes}
          value={home}
          onChange={(next) => go(href("trash", `/${next}`))}
        />
      )}
      {canPurge && (
        <Button label="Empty trash" icon={Trash2} disabled={!items.data?.length} onClick={() => empty(path)} />
      )}
    </>
  );
  const row = (item: TrashItem): VNode[] => {
    const { path: was = "", kind = FileKind.FILE } = item.file ?? {};
    return [
      <div key="name" class="line">
        <ItemLink path={was} kind={kind} gone />
        {item.replaced && <Badge tone="info">Name in use</Badge>}
      </div>,
      <Name key="folder" text={parentOf(was)} />,
      <span key="deleted">
        {when(item.gone?.at)}
        <small>
          {item.gone?.how === GoneHow.REPLACED ? "replaced by" : "by"} {item.gone?.byName}
        </small>
      </span>,
      <span key="kept">{when(item.keptUntil, "day")}</span>,
      <Button
        key="restore"
        label="Restore"
        title={`Restore ${visible(nameOf(was))}`}
        icon={RotateCcw}
        onClick={() => bringBack(was, item.revision)}
      />,
    ];
  };
  return (
    <Page title="Trash" actions={actions}>
      {retention.data?.purges.map((purge) => (
        <Notice key={purge.path + when(purge.effectiveAt, "exact")} tone="warning">
          <div class="line">
            <span class="grow">
              {[purge.trash && "Deleted items", purge.versions && "Earlier versions"]
                .filter(Boolean)
                .join(" and ")
                .replace("and E", "and e")}{" "}
              in <Name text={purge.path} /> will be removed permanently on {when(purge.effectiveAt)}.
            </span>
            {canPurge && (
              <Button label="Keep them" onClick={() => api.files.cancelPurge({ path: purge.path }).then(refresh)} />
            )}
          </div>
        </Notice>
      ))}
      <Show
        loaded={items}
        empty={
          <Empty icon={Trash2} title="The trash is empty">
            Deleted items can be restored here until they expire.
          </Empty>
        }
      >
        {(all) => <Table columns={["Name", "~Folder", "~Deleted", "~Kept until", null]} rows={all.map(row)} />}
      </Show>
    </Page>
  );
}
