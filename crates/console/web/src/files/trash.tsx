// The Trash screen.
import { RotateCcw, Trash2 } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { user } from "../api/session";
import { FileKind, type TrashItem } from "../gen/coffer/v1/files_pb";
import { quoted, visible, when } from "../lib/format";
import { refresh, useLoad, usePages } from "../lib/load";
import { homeOf, nameOf, parentOf } from "../lib/paths";
import { go, href, route } from "../lib/route";
import { Button, Field, Name, Notice, Page, Select, Table } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Empty, Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { reportAccess } from "./actions";
import { ItemLink } from "./kinds";
import { find, freePath } from "./names";

/** Never replaces what has the name now. */
async function restore({ file, revision }: TrashItem): Promise<void> {
  if (!file) return;
  const { path } = file;
  if (!(await find(parentOf(path)))) await api.files.makeDirectory({ path: parentOf(path), parents: true });
  const to = (await find(path)) ? await freePath(path) : path;
  reportAccess((await api.files.restore({ path, revision, to, ifEtag: "" })).access);
  toast({ text: `Restored ${quoted(to)}.` });
  refresh();
}

function empty(path: string): Promise<void> {
  return ask({
    title: "Empty the trash?",
    body: (
      <>
        <p>
          Everything that is in the trash now will be removed permanently. You can cancel this during a waiting period,
          which is 24 hours unless your administrator has changed it.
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
      <ItemLink key="name" path={was} kind={kind} gone />,
      <Name key="folder" text={parentOf(was)} />,
      <span key="deleted">
        {when(item.gone?.at)}
        <small>by {item.gone?.byName}</small>
      </span>,
      <span key="kept">{when(item.keptUntil, "day")}</span>,
      <Button
        key="restore"
        label="Restore"
        title={`Restore ${visible(nameOf(was))}`}
        icon={RotateCcw}
        onClick={() => restore(item)}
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
