// The browser saves a download link itself, so the tab holds none of it. The server reports the progress.
import type { MessageInitShape } from "@bufbuild/protobuf";
import { api, noteVerificationFailure } from "../api/client";
import { isVerificationFailure, messageOf, sentence } from "../api/errors";
import {
  type CreateDownloadRequestSchema,
  type Transfer as Report,
  Transfer_State as State,
} from "../gen/coffer/v1/transfers_pb";
import { pause, retrying } from "../lib/async";
import { add, isActive, remove, type Transfer, update } from "./store";

const POLL_MS = 500;
const STATES: Record<State, Transfer["state"]> = {
  [State.UNSPECIFIED]: "running",
  [State.WAITING]: "queued",
  [State.RUNNING]: "running",
  [State.DONE]: "done",
  [State.FAILED]: "failed",
  [State.CANCELLED]: "cancelled",
};
const SOURCES: Record<string, string> = { peers: "peers", nodes: "storage nodes", gateway: "the gateway" };

/** Active downloads, by the server's ID. */
const watched = new Map<string, Transfer>();
let isPolling = false;

function apply(transfer: Transfer, report: Report | undefined): void {
  if (!isActive(transfer)) return;
  if (!report) {
    update(transfer, { state: "failed", error: "The download link has expired." });
    return;
  }
  const error = report.error ? sentence(report.error) : undefined;
  if (error && isVerificationFailure(report.reason)) noteVerificationFailure(error);
  const place = report.sources.map((source) => SOURCES[source] ?? source).join(" and ");
  update(transfer, { state: STATES[report.state], bytes: Number(report.bytes), place, error });
}

async function poll(): Promise<void> {
  isPolling = true;
  while (watched.size > 0) {
    await pause(POLL_MS);
    const asked = [...watched];
    try {
      const { transfers } = await retrying(() => api.transfers.listTransfers({}));
      for (const [id, transfer] of asked)
        apply(
          transfer,
          transfers.find((report) => report.id === id),
        );
    } catch (error) {
      for (const [, transfer] of asked) update(transfer, { state: "failed", error: messageOf(error) });
    }
    for (const [id, transfer] of asked) if (!isActive(transfer)) watched.delete(id);
  }
  isPolling = false;
}

function follow({ id, name, length, bytes }: Report, retry?: () => unknown): Transfer {
  const transfer: Transfer = add({
    name,
    isUpload: false,
    state: "queued",
    bytes: Number(bytes),
    length: length === undefined ? undefined : Number(length),
    start: { at: Date.now(), bytes: Number(bytes) },
    place: "",
    retry,
    cancel: async () => {
      update(transfer, { state: "cancelled" });
      await api.transfers.cancelTransfer({ id });
    },
  });
  watched.set(id, transfer);
  if (!isPolling) void poll();
  return transfer;
}

export async function download(request: MessageInitShape<typeof CreateDownloadRequestSchema>): Promise<void> {
  const { url, transfer: report } = await api.transfers.createDownload(request);
  if (!report) return;
  Object.assign(document.createElement("a"), { href: url, download: report.name }).click();
  const transfer: Transfer = follow(report, async () => {
    await download(request);
    remove((it) => it === transfer);
  });
}

/** Shows the downloads that continue from before a reload. */
export async function followRunning(): Promise<void> {
  for (const report of (await api.transfers.listTransfers({})).transfers) {
    if (!report.upload && report.state === State.RUNNING && !watched.has(report.id)) follow(report);
  }
}
