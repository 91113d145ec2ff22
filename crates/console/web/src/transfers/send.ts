// Sends one file. The new version appears only when the last byte is stored, so a failure leaves the previous one.
import { create, toBinary } from "@bufbuild/protobuf";
import { BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { timestampFromMs } from "@bufbuild/protobuf/wkt";
import { createClient } from "@connectrpc/connect";
import { api, transport } from "../api/client";
import { reasonOf } from "../api/errors";
import type { Base } from "../files/names";
import { FilesService, WriteUploadRequestSchema } from "../gen/coffer/v1/files_pb";
import { retrying } from "../lib/async";

export const PART_BYTES = 4 << 20;

/** What must be at the path: nothing, or the version that the user chose to replace. */
export type Guard = { ifVersion: 0n } | { ifEtag: string };

/** An upload in parts that the server still holds. It survives a reload of the tab. */
export interface OpenUpload {
  uploadId: string;
  path: string;
  base: Base;
  size: number;
  lastModified: number;
}

export function openUploads(): OpenUpload[] {
  return JSON.parse(sessionStorage.getItem("uploads") ?? "[]");
}

function remember(path: string, upload?: OpenUpload): void {
  const others = openUploads().filter((it) => it.path !== path);
  sessionStorage.setItem("uploads", JSON.stringify(upload ? [...others, upload] : others));
}

export function findOpenUpload(path: string, file: File): OpenUpload | undefined {
  return openUploads().find((it) => it.path === path && it.size === file.size && it.lastModified === file.lastModified);
}

/** Gives up the open upload to a path. The server does the same after ten idle minutes. */
export function abandon(path: string): void {
  const uploadId = openUploads().find((it) => it.path === path)?.uploadId;
  remember(path);
  if (uploadId) api.files.abortUpload({ uploadId }).catch(() => {});
}

/** Frames the request by hand, so that the browser reads the part from disk and the tab never holds it. */
async function writePart(uploadId: string, offset: number, part: Blob, signal: AbortSignal): Promise<number> {
  const fields = toBinary(
    WriteUploadRequestSchema,
    create(WriteUploadRequestSchema, { uploadId, offset: BigInt(offset) }),
  );
  const field = WriteUploadRequestSchema.field.data.number;
  const head = new BinaryWriter().raw(fields).tag(field, WireType.LengthDelimited).uint32(part.size).finish();
  const frame = new DataView(new ArrayBuffer(5));
  frame.setUint32(1, head.length + part.size);
  const body = new Blob([frame, head, part]);
  const client = createClient(
    FilesService,
    transport((url, init) => fetch(url, { ...init, body })),
  );
  try {
    return Number((await client.writeUpload({}, { signal })).nextOffset);
  } catch (error) {
    // A file that changed on disk looks like a network error.
    await read(part.slice(0, 1));
    throw error;
  }
}

async function read(blob: Blob): Promise<Uint8Array> {
  try {
    return new Uint8Array(await blob.arrayBuffer());
  } catch {
    throw new Error("The file was changed or removed, or cannot be read. Select it again");
  }
}

/** Cancels this session's uploads that no tab is sending, such as those of closed tabs. */
async function cancelOrphans(): Promise<void> {
  const { transfers } = await api.transfers.listTransfers({});
  const { held = [] } = await navigator.locks.query();
  for (const { id, upload } of transfers) {
    if (upload && !held.some((lock) => lock.name === id)) await api.transfers.cancelTransfer({ id }).catch(() => {});
  }
}

export async function send(
  { path, base }: { path: string; base: Base },
  file: File,
  guard: Guard,
  signal: AbortSignal,
  onProgress: (bytes: number, isStart: boolean) => void,
): Promise<void> {
  const options = { path, base, ...guard, parents: true, modifiedAt: timestampFromMs(file.lastModified) };
  if (file.size <= PART_BYTES) {
    onProgress(0, true);
    const content = { case: "data", value: await read(file) } as const;
    const requestId = crypto.randomUUID();
    await retrying(() => api.files.put({ ...options, content, requestId }, { signal }), signal);
    return;
  }
  let uploadId = findOpenUpload(path, file)?.uploadId ?? "";
  // An empty part asks how far the upload has got.
  let offset = uploadId ? await writePart(uploadId, 0, new Blob(), signal).catch(() => undefined) : undefined;
  if (offset === undefined) {
    abandon(path);
    const start = (): Promise<{ uploadId: string }> =>
      api.files.startUpload({ ...options, sizeHint: BigInt(file.size) }, { signal }).catch(async (error) => {
        if (reasonOf(error) === "OVERLOADED") await cancelOrphans();
        throw error;
      });
    ({ uploadId } = await retrying(start, signal));
    remember(path, { uploadId, path, base, size: file.size, lastModified: file.lastModified });
    offset = 0;
  }
  let next = offset;
  onProgress(next, true);
  await navigator.locks.request(uploadId, { mode: "shared" }, async () => {
    while (next < file.size) {
      next = await retrying(() => writePart(uploadId, next, file.slice(next, next + PART_BYTES), signal), signal);
      onProgress(next, false);
    }
    await retrying(() => api.files.finishUpload({ uploadId, length: BigInt(file.size) }, { signal }), signal);
  });
  remember(path);
}
