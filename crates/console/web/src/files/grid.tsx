// The list of a folder: rows of fixed height, of which only the visible ones exist.
import { ArrowDown, ArrowUp, EllipsisVertical, Lock, Users } from "lucide-preact";
import type { VNode } from "preact";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
import { size, visible, when } from "../lib/format";
import { nameOf, parentOf } from "../lib/paths";
import { setQuery } from "../lib/route";
import { Button, Name } from "../ui/basics";
import { showMenu } from "../ui/menu";
import { attempt } from "../ui/toasts";
import { actionsFor, type Context, linkTo, open } from "./actions";
import { FileIcon } from "./kinds";

const ROW_PX = 40;
const OVERSCAN = 8;
const SHORTCUTS: Record<string, string> = { F2: "Rename", Delete: "Delete" };

interface GridProps {
  items: Item[];
  context: Context;
  order: string;
  showsFolders: boolean;
  /** "Select all" would be wrong before the whole listing is there. */
  isComplete: boolean;
  selection: Set<string>;
  select: (paths: Set<string>) => void;
}

function Heading({ label, order, class: look }: { label: string; order: string; class: string }): VNode {
  const key = label.toLowerCase();
  const direction = order === key ? "ascending" : order === `-${key}` ? "descending" : undefined;
  const Arrow = direction === "ascending" ? ArrowUp : ArrowDown;
  return (
    <th class={look} aria-sort={direction}>
      <button type="button" onClick={() => setQuery({ sort: order === key ? `-${key}` : key })}>
        {label}
        {direction && <Arrow size={14} />}
      </button>
    </th>
  );
}

export function Grid({ items, context, order, showsFolders, isComplete, selection, select }: GridProps): VNode {
  const grid = useRef<HTMLTableElement>(null);
  const [top, setTop] = useState(0);
  // The cursor follows its item when the order changes, and keeps its place when the item is gone.
  const [mark, setMark] = useState({ path: "", index: 0 });
  const found = useMemo(
    () => (items[mark.index]?.path === mark.path ? mark.index : items.findIndex((it) => it.path === mark.path)),
    [items, mark],
  );
  const cursor = found >= 0 ? found : Math.min(mark.index, items.length - 1);
  const anchor = useRef(0);
  useLayoutEffect(() => {
    if (document.activeElement?.matches("body, main")) grid.current?.focus();
  }, []);

  const moveTo = (wanted: number, extend: boolean): void => {
    const index = Math.max(0, Math.min(wanted, items.length - 1));
    setMark({ path: items[index]?.path ?? "", index });
    if (extend) {
      const range = items.slice(Math.min(anchor.current, index), Math.max(anchor.current, index) + 1);
      select(new Set(range.map((item) => item.path)));
    } else anchor.current = index;
    const view = grid.current;
    if (!view) return;
    view.scrollTop = Math.max(Math.min(view.scrollTop, index * ROW_PX), (index + 2) * ROW_PX - view.clientHeight);
    setTop(view.scrollTop);
  };
  const toggle = (path: string): void => {
    const next = new Set(selection);
    if (!next.delete(path)) next.add(path);
    select(next);
  };
  const selectAll = (): void => select(new Set(items.map((item) => item.path)));
  const targets = (item: Item): Item[] =>
    selection.has(item.path) ? items.filter((it) => selection.has(it.path)) : [item];

  const onKeyDown = (event: KeyboardEvent): void => {
    const item = items[cursor];
    if (!item || (event.target as Element).closest("thead") || event.altKey) return;
    const page = Math.floor((grid.current?.clientHeight ?? 0) / ROW_PX) - 1;
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
    const step = steps[event.key as keyof typeof steps];
    const chosen = (): Item[] => (selection.size > 0 ? items.filter((it) => selection.has(it.path)) : [item]);
    if (step !== undefined) moveTo(cursor + step, event.shiftKey);
    else if (event.key === " ") toggle(item.path);
    else if (event.key === "Enter") open(item);
    else if (event.key === "Escape") select(new Set());
    else if (event.key === "a" && (event.ctrlKey || event.metaKey)) isComplete && selectAll();
    else if (event.key === "ContextMenu" || (event.key === "F10" && event.shiftKey)) {
      showMenu(actionsFor(targets(item), context), document.getElementById(`row-${cursor}`));
    } else if (event.key in SHORTCUTS) {
      void attempt(() =>
        actionsFor(chosen(), context)
          .find(({ label }) => label === SHORTCUTS[event.key])
          ?.run(),
      );
    } else return;
    event.preventDefault();
  };

  const row = (item: Item, index: number): VNode => {
    const name = nameOf(item.path);
    const onClick = (event: MouseEvent): void => {
      const target = event.target as Element;
      grid.current?.focus();
      moveTo(index, event.shiftKey);
      if (event.shiftKey || target.closest("a, button")) return;
      if (target.closest(".pick") || event.ctrlKey || event.metaKey) toggle(item.path);
      else select(new Set([item.path]));
    };
    return (
      <tr
        key={item.path}
        id={`row-${index}`}
        aria-rowindex={index + 2}
        aria-selected={selection.has(item.path)}
        class={index === cursor ? "cursor" : ""}
        style={{ top: `${index * ROW_PX}px` }}
        onClick={onClick}
        onDblClick={(event) => (event.target as Element).closest("a, button, .pick") || open(item)}
        onContextMenu={(event) => {
          event.preventDefault();
          showMenu(actionsFor(targets(item), context), new DOMRect(event.clientX + 200, event.clientY));
        }}
      >
        <td class="pick">
          <input
            type="checkbox"
            tabIndex={-1}
            aria-label={`Select ${visible(name)}`}
            checked={selection.has(item.path)}
          />
        </td>
        <td class="title">
          <a class="item" tabIndex={-1} href={linkTo(item)} title={visible(name)}>
            <FileIcon name={name} kind={item.kind} />
            <Name text={name} />
          </a>
          {showsFolders && (
            <small>
              <Name text={parentOf(item.path)} />
            </small>
          )}
          {item.restricted && <Lock size={16} role="img" aria-label="Restricted" />}
          {item.hasAccessList && !item.restricted && (
            <Users size={16} role="img" aria-label="Has its own access list" />
          )}
        </td>
        <td class="size">{item.kind === FileKind.FILE ? size(item.length) : ""}</td>
        <td class="modified">{when(item.modifiedAt)}</td>
        <td class="pick">
          <Button
            label={`Actions for ${visible(name)}`}
            icon={EllipsisVertical}
            look="icon"
            tabIndex={-1}
            onClick={(event) => {
              event.stopPropagation();
              grid.current?.focus();
              showMenu(actionsFor(targets(item), context), event.currentTarget);
            }}
          />
        </td>
      </tr>
    );
  };

  const first = Math.max(0, Math.floor(top / ROW_PX) - OVERSCAN);
  const shown = items.slice(first, first + Math.ceil(innerHeight / ROW_PX) + 2 * OVERSCAN);
  // Preact skips a node that it has drawn before, so scrolling draws only the rows that come into view.
  const drawn = useMemo(
    () => ({ rows: new Map<Item, VNode>() }),
    [items, selection, select, cursor, context, showsFolders],
  );
  drawn.rows = new Map(shown.map((item, at) => [item, drawn.rows.get(item) ?? row(item, first + at)]));
  return (
    <table
      ref={grid}
      class="grid"
      // biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: a table is the usual element of an ARIA grid.
      role="grid"
      tabIndex={0}
      aria-label="Files"
      aria-multiselectable
      aria-rowcount={items.length + 1}
      aria-activedescendant={cursor >= first && cursor < first + shown.length ? `row-${cursor}` : undefined}
      onScroll={(event) => setTop(event.currentTarget.scrollTop)}
      onKeyDown={onKeyDown}
    >
      <thead>
        <tr aria-rowindex={1}>
          <th class="pick">
            <input
              type="checkbox"
              aria-label="Select all"
              disabled={!isComplete}
              checked={selection.size >= items.length}
              onChange={(event) => (event.currentTarget.checked ? selectAll() : select(new Set()))}
            />
          </th>
          <Heading label="Name" order={order} class="title" />
          <Heading label="Size" order={order} class="size" />
          <Heading label="Modified" order={order} class="modified" />
          <th class="pick">
            <span class="hidden">Actions</span>
          </th>
        </tr>
      </thead>
      <tbody style={{ height: `${items.length * ROW_PX}px` }}>{[...drawn.rows.values()]}</tbody>
    </table>
  );
}
