// The upload queue. All tabs share three slots, which leaves HTTP/1.1 connections free for other calls.
import { api } from "../api/client";
import { isTransient, messageOf, reasonOf } from "../api/errors";
import { type Base, find, freePath } from "../files/names";
import { retrying } from "../lib/async";
import { refresh } from "../lib/load";
import { join, nameOf, parentOf } from "../lib/paths";
import { type Batch, resolveConflict } from "./conflict";
import { pickFiles, type Selected } from "./select";
import { abandon, findOpenUpload, type Guard, openUploads, PART_BYTES, send } from "./send";
import { add, remove, type Transfer, update } from "./store";

const REFRESH_MS = 2000;
/** How often one file may run into a name that was taken meanwhile. */
const CONFLICTS_MAX = 5;

interface Job {
  transfer: Transfer;
  path: string;
  base: Base;
  /** None for an empty folder. */
  file?: File;
  guard: Guard;
  batch: Batch;
  control: AbortController;
}

const queue: Job[] = [];
const freeSlots = ["slot-1", "slot-2", "slot-3"];
/** Paths that are being uploaded. A second upload to one waits for the first. */
const busy = new Set<string>();
let refreshedAt = 0;

/** Returns false if the user chose to skip the file. */
async function store(job: Job, file: File, slot: string): Promise<boolean> {
  const { signal } = job.control;
  const onProgress = (bytes: number, isStart: boolean): void =>
    update(job.transfer, { state: "running", bytes, ...(isStart && { start: { at: Date.now(), bytes } }) });
  // A conflict is cheap to discover for a small file, but not after gigabytes.
  let mayExist = file.size > PART_BYTES && !findOpenUpload(job.path, file);
  for (let conflicts = 0; ; conflicts++) {
    const existing = mayExist && "ifVersion" in job.guard && (await retrying(() => find(job.path), signal));
    if (existing) {
      const choice = await resolveConflict(job.batch, existing, file);
      if (choice === "skip") return false;
      if (choice === "replace") job.guard = { ifEtag: existing.etag };
      else job.path = await freePath(job.path);
      update(job.transfer, { name: nameOf(job.path) });
    }
    try {
      await navigator.locks.request(slot, { signal }, () => send(job, file, job.guard, signal, onProgress));
      return true;
    } catch (error) {
      mayExist = ["FILE_EXISTS", "VERSION_CONFLICT", "IS_A_DIRECTORY", "NOT_A_FILE"].includes(reasonOf(error));
      if (!mayExist || "ifEtag" in job.guard || conflicts >= CONFLICTS_MAX) throw error;
      abandon(job.path);
    }
  }
}

async function run(job: Job, slot: string): Promise<void> {
  const { transfer, path, base, file, control } = job;
  try {
    if (!file) await retrying(() => api.files.makeDirectory({ path, base, parents: true }), control.signal);
    const isStored = !file || (await store(job, file, slot));
    update(transfer, isStored ? { state: "done", bytes: file?.size ?? 0 } : { state: "skipped" });
  } catch (error) {
    // After a network failure, a retry continues where this attempt stopped.
    if (control.signal.aborted || !isTransient(error)) abandon(job.path);
    const why = reasonOf(error) === "FILE_NOT_FOUND" ? "The destination folder was deleted." : messageOf(error);
    update(transfer, control.signal.aborted ? { state: "cancelled" } : { state: "failed", error: why });
  }
}

function dispatch(): void {
  for (let slot = freeSlots.pop(); slot; slot = freeSlots.pop()) {
    const next = queue.findIndex((job) => !busy.has(job.path));
    const [job] = next < 0 ? [] : queue.splice(next, 1);
    if (!job) return void freeSlots.push(slot);
    const [path, used] = [job.path, slot];
    busy.add(path);
    void run(job, used).then(() => {
      busy.delete(path);
      freeSlots.push(used);
      if (queue.length === 0 || Date.now() - refreshedAt > REFRESH_MS) {
        refreshedAt = Date.now();
        refresh();
      }
      dispatch();
    });
  }
}

function enqueue(path: string, base: Base, file: File | undefined, batch: Batch): void {
  const transfer = add({
    name: nameOf(path),
    isUpload: true,
    state: "queued",
    bytes: 0,
    length: file?.size ?? 0,
    place: parentOf(path),
    cancel: () => {
      job.control.abort();
      if (queue.includes(job)) queue.splice(queue.indexOf(job), 1);
      if (transfer.state === "queued") update(transfer, { state: "cancelled" });
    },
    retry: () => {
      Object.assign(job, { control: new AbortController(), guard: { ifVersion: 0n }, batch: { count: 1 } });
      update(transfer, { state: "queued", error: undefined });
      queue.push(job);
      dispatch();
    },
  });
  const job: Job = { transfer, path, base, file, batch, guard: { ifVersion: 0n }, control: new AbortController() };
  queue.push(job);
}

export function upload(base: Base, selected: Selected[]): void {
  const batch = { count: selected.length };
  const paths = new Set(selected.map(({ path }) => join(base.path, path)));
  remove((it) => it.state === "interrupted" && paths.has(join(it.place, it.name)));
  for (const { path, file } of selected) enqueue(join(base.path, path), base, file, batch);
  dispatch();
}

/** Lists the uploads that a reload has interrupted. The browser needs the user to select each file again. */
export function listInterrupted(): void {
  for (const { path, base, size } of openUploads()) {
    const transfer: Transfer = add({
      name: nameOf(path),
      isUpload: true,
      state: "interrupted",
      bytes: 0,
      length: size,
      place: parentOf(path),
      error: "Select the same file within ten minutes to resume.",
      cancel: () => {
        abandon(path);
        update(transfer, { state: "cancelled", error: undefined, retry: undefined });
      },
      retry: async () => {
        const [{ file } = {}] = await pickFiles({});
        if (!file) return;
        if (!findOpenUpload(path, file)) throw new Error("This is not the same file: its size or time differs");
        upload(base, [{ path: path.slice(base.path.length + 1), file }]);
      },
    });
  }
}
