// Looking up names.
import { api } from "../api/client";
import { reasonOf } from "../api/errors";
import type { File as Item } from "../gen/coffer/v1/files_pb";
import { join, nameOf, parentOf, splitName } from "../lib/paths";

const COPIES_MAX = 1000;

/** The folder that a write is meant for. The server follows it through a rename, and never re-creates it. */
export interface Base {
  path: string;
  id: string;
}

export function baseOf(folder: Item | undefined): Base {
  if (!folder) throw new Error("You cannot add files here");
  return { path: folder.path, id: folder.id };
}

export async function find(path: string): Promise<Item | undefined> {
  try {
    return (await api.files.stat({ path })).file;
  } catch (error) {
    if (reasonOf(error) === "FILE_NOT_FOUND") return undefined;
    throw error;
  }
}

/** The first of `a (2).txt`, `a (3).txt` and so on that does not exist. */
export async function freePath(path: string): Promise<string> {
  const [stem, extension] = splitName(nameOf(path));
  for (let copy = 2; copy <= COPIES_MAX; copy++) {
    const candidate = join(parentOf(path), `${stem} (${copy})${extension}`);
    if (!(await find(candidate))) return candidate;
  }
  throw new Error("There are too many copies with this name");
}
