// The history of a path, by day.
import { Eye, History, RotateCcw } from "lucide-preact";
import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { api } from "../api/client";
import { FileKind, type FileVersion, GoneHow } from "../gen/coffer/v1/files_pb";
import { quoted, size, when } from "../lib/format";
import { usePages } from "../lib/load";
import { nameOf } from "../lib/paths";
import { Badge, Button } from "../ui/basics";
import { Empty, Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { Preview } from "./preview";
import { restore } from "./restore";

const GONE: Record<GoneHow, string> = {
  [GoneHow.UNSPECIFIED]: "Removed",
  [GoneHow.REMOVED]: "Deleted",
  [GoneHow.MOVED]: "Moved away",
  [GoneHow.REPLACED]: "Replaced",
  [GoneHow.WITH_DIRECTORY]: "Removed with its folder",
};

function labelOf({ kind, version }: FileVersion): string {
  if (kind === FileKind.DIRECTORY) return "Folder";
  return version > 0n ? `Version ${version}` : "Earlier file";
}

export function Versions({ path }: { path: string }): VNode {
  const [previewed, setPreviewed] = useState<bigint>();
  const versions = usePages(
    async (pageToken, signal) => {
      const page = await api.files.listVersions({ path, pageToken }, { signal });
      return [page.versions, page.nextPageToken];
    },
    [path],
  );
  const bringBack = async (version: FileVersion): Promise<void> => {
    const to = await restore(path, version.revision);
    if (!to) return;
    const outcome = to === path ? ". What it replaced stays in the history" : ` as ${quoted(nameOf(to))}`;
    toast({ text: `Restored ${labelOf(version).toLowerCase()}${outcome}.` });
  };
  const row = (version: FileVersion, index: number, all: FileVersion[]): VNode => {
    const { committedAt, authorName, kind, length, gone, restored, revision } = version;
    const [day, label] = [when(committedAt, "day"), labelOf(version)];
    return (
      <li key={`${revision}/${version.version}`}>
        {day !== when(all[index - 1]?.committedAt, "day") && <h3>{day}</h3>}
        <div class="line">
          <div class="grow">
            <strong>{label}</strong> {restored > 0n && <span class="muted">from version {String(restored)}</span>}
            <small>
              {[when(committedAt, "clock"), authorName, kind === FileKind.FILE && size(length)]
                .filter(Boolean)
                .join(" · ")}
            </small>
            {gone && (
              <small>
                {GONE[gone.how]} by {gone.byName}, {when(gone.at)}
              </small>
            )}
          </div>
          {kind === FileKind.FILE && (
            <Button label={`Preview ${label}`} icon={Eye} look="icon" onClick={() => setPreviewed(revision)} />
          )}
          {index === 0 && !gone ? (
            <Badge tone="good">Current</Badge>
          ) : (
            <Button label="Restore" title={`Restore ${label}`} icon={RotateCcw} onClick={() => bringBack(version)} />
          )}
        </div>
      </li>
    );
  };
  return (
    <>
      <Show loaded={versions} empty={<Empty icon={History} title="No versions" />}>
        {(all) => <ol class="timeline">{all.map(row)}</ol>}
      </Show>
      {previewed && (
        <Preview
          path={path}
          name={nameOf(path)}
          moment={{ atRevision: previewed }}
          onClose={() => setPreviewed(undefined)}
        />
      )}
    </>
  );
}
