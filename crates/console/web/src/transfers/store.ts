// This tab's transfers. They are plain objects, and the screen is redrawn a few times a second, so thousands stay cheap.
import { signal } from "@preact/signals";

const REDRAW_MS = 150;

export interface Transfer {
  key: number;
  name: string;
  isUpload: boolean;
  state: "queued" | "running" | "done" | "skipped" | "cancelled" | "failed" | "interrupted";
  bytes: number;
  length?: number;
  /** When this attempt started, and the bytes that were already done. */
  start?: { at: number; bytes: number };
  /** The folder of an upload, or the sources of a download. */
  place: string;
  error?: string;
  cancel: () => unknown;
  retry?: () => unknown;
}

let all: Transfer[] = [];
let lastKey = 0;
let isScheduled = false;
export const transfers = signal<Transfer[]>([]);

export function isActive(transfer: Transfer): boolean {
  return transfer.state === "queued" || transfer.state === "running";
}

function redraw(): void {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    transfers.value = [...all];
  }, REDRAW_MS);
}

export function add(fields: Omit<Transfer, "key">): Transfer {
  const transfer = { ...fields, key: ++lastKey };
  all.push(transfer);
  redraw();
  return transfer;
}

export function update(transfer: Transfer, changes: Partial<Transfer>): void {
  Object.assign(transfer, changes);
  redraw();
}

export function remove(isRemoved: (transfer: Transfer) => boolean): void {
  all = all.filter((transfer) => !isRemoved(transfer));
  transfers.value = [...all];
}

/** Removes what has ended from the list. No transfer is affected. */
export function clearEnded(): void {
  remove((transfer) => !isActive(transfer) && transfer.state !== "interrupted");
}

/** Bytes per second of wall time. */
export function speedOf({ start, bytes }: Transfer): number {
  return start ? (1000 * (bytes - start.bytes)) / Math.max(Date.now() - start.at, 1) : 0;
}

addEventListener("beforeunload", (event) => {
  if (all.some((transfer) => transfer.isUpload && isActive(transfer))) event.preventDefault();
});
