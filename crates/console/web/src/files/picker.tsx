// A dialog in which the user picks a stored folder or file.
import { CornerLeftUp, FolderOpen } from "lucide-preact";
import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { FileKind } from "../gen/coffer/v1/files_pb";
import { useLoad } from "../lib/load";
import { nameOf, parentOf } from "../lib/paths";
import { Button, Name, Notice } from "../ui/basics";
import { showDialog } from "../ui/dialogs";
import { Empty, Show } from "../ui/states";
import { FileIcon } from "./kinds";
import { list, sorted } from "./listing";

const ROWS_MAX = 200;

interface Options {
  title: string;
  /** Why the user is asked. */
  note?: string;
  /** The label of the button that picks the open folder. */
  action: string;
  from: string;
  showsFiles?: boolean;
}

function Picker({ note, action, from, showsFiles, close }: Options & { close: (path?: string) => void }): VNode {
  const [{ path, filter }, setPlace] = useState({ path: from, filter: "" });
  const items = useLoad(
    async (signal) => {
      const all = sorted((await list(path, undefined, undefined, signal)).items);
      return all.filter((item) => showsFiles || item.kind === FileKind.DIRECTORY);
    },
    [path],
  );
  const matching = items.data?.filter((item) => nameOf(item.path).toLowerCase().includes(filter.toLowerCase()));
  const enter = (next: string): void => setPlace({ path: next, filter: "" });
  return (
    <div class="form">
      {note && <Notice tone="warning">{note}</Notice>}
      <div class="line">
        <Button label="Parent folder" icon={CornerLeftUp} look="icon" onClick={() => enter(parentOf(path))} />
        <strong class="grow">
          <Name text={path} />
        </strong>
        <input
          type="search"
          size={10}
          aria-label="Filter"
          placeholder="Filter"
          value={filter}
          onInput={(event) => setPlace({ path, filter: event.currentTarget.value })}
        />
      </div>
      <div class="picker">
        <Show
          loaded={{ ...items, data: matching }}
          empty={<Empty icon={FolderOpen} title={showsFiles ? "No items" : "No folders"} />}
        >
          {(all) => (
            <>
              {all.slice(0, ROWS_MAX).map(({ path: item, kind }) => (
                <button
                  key={item}
                  type="button"
                  class="item"
                  onClick={() => (kind === FileKind.DIRECTORY ? enter : close)(item)}
                >
                  <FileIcon name={item} kind={kind} />
                  <Name text={nameOf(item)} />
                </button>
              ))}
              {all.length > ROWS_MAX && <p class="more muted">Use the filter to find the others.</p>}
            </>
          )}
        </Show>
      </div>
      <div class="buttons">
        <Button label="Cancel" onClick={() => close()} />
        <Button label={action} look="primary" disabled={path === "/"} onClick={() => close(path)} />
      </div>
    </div>
  );
}

export function pick(options: Options): Promise<string | undefined> {
  return showDialog<string>(options.title, (close) => <Picker {...options} close={close} />);
}
