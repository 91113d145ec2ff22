// Reads the reason codes of failed calls, and words failures for people.
import { BinaryReader } from "@bufbuild/protobuf/wire";
import { Code, ConnectError } from "@connectrpc/connect";

/** The values of a protobuf message's length-delimited field. */
function valuesOf(message: Uint8Array, wanted: number): Uint8Array[] {
  const [reader, values] = [new BinaryReader(message), [] as Uint8Array[]];
  while (reader.pos < reader.len) {
    const [field, type] = reader.tag();
    if (field === wanted) values.push(reader.bytes());
    else reader.skip(type);
  }
  return values;
}

function textOf(message: Uint8Array | undefined, field: number): string {
  return new TextDecoder().decode(message && valuesOf(message, field)[0]);
}

/** The error's encoded `google.rpc.ErrorInfo`; empty if the server was not reached. */
function infoOf(error: unknown): Uint8Array {
  for (const detail of error instanceof ConnectError ? error.details : []) {
    if ("type" in detail && detail.type === "google.rpc.ErrorInfo") return detail.value;
  }
  return new Uint8Array();
}

export function reasonOf(error: unknown): string {
  return textOf(infoOf(error), 1);
}

/** The request field that the server rejected, if it names one. */
export function fieldOf(error: unknown): string {
  const entry = valuesOf(infoOf(error), 3).find((it) => textOf(it, 1) === "field");
  return textOf(entry, 2);
}

function isUnreachable(error: unknown): boolean {
  return error instanceof ConnectError && !reasonOf(error) && [Code.Unknown, Code.Unavailable].includes(error.code);
}

/** Whether the same call may succeed a little later. */
export function isTransient(error: unknown): boolean {
  return isUnreachable(error) || ["CLUSTER_UNAVAILABLE", "OVERLOADED", "TOO_SLOW"].includes(reasonOf(error));
}

export function isSessionOver(error: unknown): boolean {
  return /^(SESSION_ENDED|TOKEN_)/.test(reasonOf(error));
}

export function isVerificationFailure(reason: string): boolean {
  return reason === "DATA_TAMPERED" || reason === "ROLLED_BACK";
}

const MESSAGES: Record<string, string> = {
  FILE_EXISTS: "An item with this name already exists.",
  FILE_NOT_FOUND: "This item does not exist. It may have been moved or deleted.",
  NOT_YOURS: "You do not have permission for this.",
  OTHER_HOME: "Items cannot be moved to another user's or group's files. Copy them instead.",
};

export function sentence(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1) + (/[.?]$/.test(text) ? "" : ".");
}

export function messageOf(error: unknown): string {
  if (isUnreachable(error)) return "The server cannot be reached. Check your connection, or that it is still running.";
  if (error instanceof ConnectError) return MESSAGES[reasonOf(error)] ?? sentence(error.rawMessage);
  return sentence(error instanceof Error ? error.message : String(error));
}
