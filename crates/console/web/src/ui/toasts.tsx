// Short messages about an action. Failures stay until they are dismissed.
import { signal } from "@preact/signals";
import { CircleAlert, CircleCheck, X } from "lucide-preact";
import type { VNode } from "preact";
import { isSessionOver, messageOf } from "../api/errors";
import { refresh } from "../lib/load";

const SHOWN_MS = 12_000;
const SHOWN_MAX = 3;

interface Toast {
  text: string;
  isError?: boolean;
  undo?: () => Promise<unknown>;
}

const toasts = signal<(Toast & { id: number })[]>([]);
let lastId = 0;

function dismiss(id: number): void {
  toasts.value = toasts.value.filter((it) => it.id !== id);
}

export function toast(shown: Toast): void {
  const id = ++lastId;
  toasts.value = [...toasts.value, { ...shown, id }].slice(-SHOWN_MAX);
  if (!shown.isError) setTimeout(() => dismiss(id), SHOWN_MS);
}

/** Runs an action, and shows its failure. */
export async function attempt(action: () => unknown): Promise<void> {
  try {
    await action();
  } catch (error) {
    if (!isSessionOver(error)) toast({ text: messageOf(error), isError: true });
  }
}

/** Undoes an action that is still on the screen; by default the last. */
export function undo(shown = toasts.value.findLast((it) => it.undo)): void {
  if (!shown?.undo) return;
  dismiss(shown.id);
  void attempt(shown.undo).then(refresh);
}

export function Toasts(): VNode {
  return (
    <div class="toasts" role="status">
      {toasts.value.map((shown) => (
        <div key={shown.id} class={`toast ${shown.isError ? "failed" : ""}`}>
          {shown.isError ? <CircleAlert size={18} /> : <CircleCheck size={18} />}
          <span>{shown.text}</span>
          {shown.undo && (
            <button type="button" onClick={() => undo(shown)}>
              Undo
            </button>
          )}
          <button type="button" aria-label="Dismiss" onClick={() => dismiss(shown.id)}>
            <X size={16} />
          </button>
        </div>
      ))}
    </div>
  );
}
