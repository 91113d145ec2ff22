// The Published screen, and publishing.
import { Download, Globe, Search } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { api } from "../api/client";
import { reasonOf } from "../api/errors";
import { user } from "../api/session";
import { ItemLink } from "../files/kinds";
import type { PublishedItem } from "../gen/coffer/v1/peers_pb";
import { count, quoted, size, visible } from "../lib/format";
import { usePages } from "../lib/load";
import { nameOf, parentOf } from "../lib/paths";
import { route, setQuery } from "../lib/route";
import { download } from "../transfers/downloads";
import { Button, Field, Name, Page, Paths, Table } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Form } from "../ui/form";
import { Empty, Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { RestrictedWarning } from "./restricted";

/** Lists the names that would become public, and asks. */
export async function publish(path: string): Promise<void> {
  let replace = false;
  const { added, restricted, removed } = await api.peers.publish({ path, namesOnly: true }).catch((error) => {
    replace = reasonOf(error) === "FILE_EXISTS";
    return replace ? api.peers.publish({ path, namesOnly: true, replace }) : Promise.reject(error);
  });
  await ask({
    title: `Publish ${quoted(nameOf(path))}?`,
    body: (
      <>
        <RestrictedWarning paths={restricted} reader="everyone" />
        <div>
          <p>
            Every user and every server of this cluster will be able to read a copy.{" "}
            {added.length > 0 ? "These names become public:" : "All its names are already public."}
          </p>
          <Paths paths={added} />
        </div>
        {replace && <p>This replaces another item that you have published under the same name.</p>}
        {removed.length > 0 && <p>{count(removed.length, "published item")} will be removed.</p>}
        <Field label="Description (optional)" name="about" maxLength={1000} />
      </>
    ),
    action: "Publish",
    run: async (value) => {
      await api.peers.publish({ path, about: value("about"), replace });
      toast({ text: `Published ${quoted(nameOf(path))}.` });
    },
  });
}

function unpublish(path: string): Promise<void> {
  return ask({
    title: `Unpublish ${quoted(nameOf(path))}?`,
    body: <p>Copies that others have downloaded remain.</p>,
    action: "Unpublish",
    isDangerous: true,
    run: () => api.peers.unpublish({ path }),
  });
}

function row({ path, kind, about, user: publisher, bytes, downloads }: PublishedItem): ComponentChildren[] {
  const isOwn = parentOf(path) === `/${user.value.name}/public`;
  return [
    <div key="name">
      <ItemLink path={path} kind={kind} />
      {about && (
        <small>
          <Name text={about} />
        </small>
      )}
    </div>,
    publisher,
    size(bytes),
    downloads.toLocaleString(),
    <div key="actions" class="actions">
      {isOwn && (
        <Button label="Unpublish" title={`Unpublish ${visible(nameOf(path))}`} onClick={() => unpublish(path)} />
      )}
      <Button
        label={`Download ${visible(nameOf(path))}`}
        icon={Download}
        look="icon"
        onClick={() => download({ paths: [path] })}
      />
    </div>,
  ];
}

export function Published(): VNode {
  const words = route.value.query.words ?? "";
  const items = usePages(
    async (pageToken, signal) => {
      const page = await api.peers.search({ words, pageToken }, { signal });
      return [page.items, page.nextPageToken];
    },
    [words],
  );
  const empty = (
    <Empty icon={Globe} title={words ? "Nothing matches" : "Nothing is published"}>
      To offer a file or folder to every user, select it and choose Publish.
    </Empty>
  );
  return (
    <Page title="Published">
      <Form class="inline" onSubmit={(value) => setQuery({ words: value("words").trim() })}>
        <Field label="Search names and descriptions" name="words" type="search" defaultValue={words} />
        <Button label="Search" icon={Search} />
      </Form>
      <Show loaded={items} empty={empty}>
        {(all) => <Table columns={["Name", "~Publisher", "~Size", "~Downloads", null]} rows={all.map(row)} />}
      </Show>
    </Page>
  );
}
