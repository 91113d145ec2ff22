// The Shared screen.
import { Share2 } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { api } from "../api/client";
import { ItemLink } from "../files/kinds";
import { roleText } from "../files/sharing";
import type { SharedItem } from "../gen/coffer/v1/permissions_pb";
import { when } from "../lib/format";
import { usePages } from "../lib/load";
import { isInternal, parentOf } from "../lib/paths";
import { href, route } from "../lib/route";
import { Name, Page, Table, Tabs } from "../ui/basics";
import { Empty, Show } from "../ui/states";

function withMe({ path, kind, owner, group, role, since, until }: SharedItem): ComponentChildren[] {
  return [
    <ItemLink key="item" path={path} kind={kind} />,
    owner,
    group && group !== owner ? `${roleText(role)}, via ${group}` : roleText(role),
    when(since, "day"),
    when(until, "day"),
  ];
}

function byMe({ path, kind, access }: SharedItem): ComponentChildren[] {
  return [
    <ItemLink key="item" path={path} kind={kind} />,
    <Name key="folder" text={parentOf(path)} />,
    access.map((grant) => grant.user).join(", "),
    <a key="manage" class="button" href={href("files", parentOf(path), { item: path, tab: "sharing" })}>
      Manage
    </a>,
  ];
}

export function Shared(): VNode {
  const isByMe = route.value.path === "/by-me";
  const items = usePages(
    async (pageToken, signal) => {
      const page = await api.permissions.listShared({ byMe: isByMe, pageToken }, { signal });
      // The homes of groups and the folders of messages have their own screens.
      return [page.items.filter(({ path }) => parentOf(path) !== "/" && !isInternal(path)), page.nextPageToken];
    },
    [isByMe],
  );
  const empty = isByMe ? (
    <Empty icon={Share2} title="You have shared nothing">
      Select a file or folder, and choose Share.
    </Empty>
  ) : (
    <Empty icon={Share2} title="Nothing is shared with you">
      Files and folders that others share with you appear here.
    </Empty>
  );
  return (
    <Page title="Shared">
      <Tabs
        label="Shares"
        tabs={[
          ["With me", href("shared"), !isByMe],
          ["By me", href("shared", "/by-me"), isByMe],
        ]}
      />
      <Show loaded={items} empty={empty}>
        {(all) =>
          isByMe ? (
            <Table columns={["Name", "~Folder", "Shared with", null]} rows={all.map(byMe)} />
          ) : (
            <Table columns={["Name", "Owner", "Access", "~Since", "~Until"]} rows={all.map(withMe)} />
          )
        }
      </Show>
    </Page>
  );
}
