// The one pop-up menu.
import { signal } from "@preact/signals";
import type { LucideIcon } from "lucide-preact";
import type { VNode } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { attempt } from "./toasts";

const MARGIN = 8;

export interface Action {
  label: string;
  icon: LucideIcon;
  run: () => unknown;
}

interface Shown {
  actions: Action[];
  anchor: DOMRect;
  opener: Element | null;
}

const shown = signal<Shown | null>(null);

export function showMenu(actions: Action[], at: EventTarget | DOMRect | null): void {
  const anchor = at instanceof Element ? at.getBoundingClientRect() : at;
  if (anchor instanceof DOMRect) shown.value = { actions, anchor, opener: document.activeElement };
}

function Popup({ actions, anchor, opener }: Shown): VNode {
  const menu = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const element = menu.current;
    if (!element) return;
    const { width, height } = element.getBoundingClientRect();
    element.style.left = `${Math.max(MARGIN, Math.min(anchor.right, innerWidth - MARGIN) - width)}px`;
    element.style.top = `${Math.max(MARGIN, Math.min(anchor.bottom + 4, innerHeight - height - MARGIN))}px`;
    element.querySelector("button")?.focus();
  }, [anchor]);
  const close = (): void => {
    shown.value = null;
    if (opener instanceof HTMLElement) opener.focus();
  };
  const onKeyDown = (event: KeyboardEvent): void => {
    const items = [...(menu.current?.querySelectorAll("button") ?? [])];
    const at = items.findIndex((item) => item.matches(":focus"));
    const next = { ArrowDown: (at + 1) % items.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (next !== undefined) items.at(next)?.focus();
    else if (["Escape", "Tab"].includes(event.key)) close();
    else return;
    event.preventDefault();
  };
  return (
    <div
      ref={menu}
      class="menu"
      role="menu"
      onKeyDown={onKeyDown}
      onFocusOut={({ currentTarget, relatedTarget }) => {
        if (!currentTarget.contains(relatedTarget as Node | null)) shown.value = null;
      }}
      // Safari does not focus a button that is clicked.
      onMouseDown={(event) => event.preventDefault()}
    >
      {actions.map(({ label, icon: Icon, run }) => (
        <button
          key={label}
          type="button"
          role="menuitem"
          onClick={() => {
            close();
            void attempt(run);
          }}
        >
          <Icon size={16} />
          {label}
        </button>
      ))}
    </div>
  );
}

export function Menu(): VNode | null {
  return shown.value && <Popup {...shown.value} />;
}
