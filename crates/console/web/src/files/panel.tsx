// The panel beside a folder, about one item.
import { X } from "lucide-preact";
import type { VNode } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { api } from "../api/client";
import { FileKind } from "../gen/coffer/v1/files_pb";
import { count, size, when } from "../lib/format";
import { useLoad } from "../lib/load";
import { nameOf, parentOf } from "../lib/paths";
import { href, route, setQuery } from "../lib/route";
import { Events, MAIN_ACTIONS } from "../oversight/events";
import { Button, Facts, Name, Tabs } from "../ui/basics";
import { Show } from "../ui/states";
import { momentOf } from "./moment";
import { Sharing } from "./sharing";
import { Versions } from "./versions";

const KINDS = {
  [FileKind.UNSPECIFIED]: "Other",
  [FileKind.FILE]: "File",
  [FileKind.DIRECTORY]: "Folder",
  [FileKind.SYMLINK]: "Symbolic link",
};

function Details({ path }: { path: string }): VNode {
  const { query } = route.value;
  const stat = useLoad(
    (signal) => api.files.stat({ path, withAccess: true, ...momentOf(query) }, { signal }),
    [path, query.at, query.rev],
  );
  return (
    <Show loaded={stat}>
      {({ file, canWrite, canShare }) =>
        file && (
          <Facts
            facts={[
              ["Type", KINDS[file.kind]],
              [
                "Location",
                <a key="in" href={href("files", parentOf(path))}>
                  <Name text={parentOf(path)} />
                </a>,
              ],
              ["Size", file.kind === FileKind.FILE && `${size(file.length)} (${count(file.length, "byte")})`],
              ["Target", file.linkTarget && <Name text={file.linkTarget} />],
              ["Modified", when(file.modifiedAt, "exact")],
              ["Version", file.version > 0n && String(file.version)],
              ["You can", canShare ? "View, edit and share" : canWrite ? "View and edit" : "View"],
            ]}
          />
        )
      }
    </Show>
  );
}

function Activity({ path }: { path: string }): VNode {
  return <Events filter={{ path, actions: MAIN_ACTIONS }} />;
}

const TABS = { Details, Sharing, Versions, Activity };

export function Panel({ path }: { path: string }): VNode {
  const { path: folder, query } = route.value;
  const panel = useRef<HTMLElement>(null);
  const [current, Tab] = Object.entries(TABS).find(([label]) => label.toLowerCase() === query.tab) ?? [
    "Details",
    Details,
  ];
  const close = (): void => {
    setQuery({ item: undefined, tab: undefined });
    document.querySelector<HTMLElement>(".grid")?.focus();
  };
  useLayoutEffect(() => panel.current?.focus(), []);
  return (
    <aside
      ref={panel}
      class="panel"
      aria-label="Item"
      tabIndex={-1}
      onKeyDown={(event) => event.key === "Escape" && !(event.target as Element).closest("dialog") && close()}
    >
      <div class="line">
        <h2 class="grow">
          <Name text={nameOf(path)} />
        </h2>
        <Button label="Close panel" icon={X} look="icon" onClick={close} />
      </div>
      <Tabs
        label="About this item"
        tabs={Object.keys(TABS).map((label) => [
          label,
          href("files", folder, { ...query, tab: label.toLowerCase() }),
          label === current,
        ])}
      />
      <Tab key={path} path={path} />
    </aside>
  );
}
