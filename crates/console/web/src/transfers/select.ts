// Local files and folders that the user picks or drops.

/** A file, or an empty folder, with its path below the destination. */
export interface Selected {
  path: string;
  file?: File;
}

export function pickFiles(options: { multiple?: boolean; webkitdirectory?: boolean }): Promise<Selected[]> {
  const input = Object.assign(document.createElement("input"), { type: "file", ...options });
  return new Promise((resolve) => {
    input.oncancel = () => resolve([]);
    input.onchange = () =>
      resolve([...(input.files ?? [])].map((file) => ({ path: file.webkitRelativePath || file.name, file })));
    input.click();
  });
}

async function collect(entry: FileSystemEntry, path: string, found: Selected[]): Promise<void> {
  if (entry.isFile) {
    const file = await new Promise<File>((resolve, reject) => (entry as FileSystemFileEntry).file(resolve, reject));
    found.push({ path, file });
    return;
  }
  const reader = (entry as FileSystemDirectoryEntry).createReader();
  let isEmpty = true;
  // Each call returns at most 100 entries.
  for (;;) {
    const entries = await new Promise<FileSystemEntry[]>((resolve, reject) => reader.readEntries(resolve, reject));
    if (entries.length === 0) break;
    isEmpty = false;
    await Promise.all(entries.map((child) => collect(child, `${path}/${child.name}`, found)));
  }
  if (isEmpty) found.push({ path });
}

/** Must be called during the drop event, after which the browser withdraws the items. */
export async function dropped(data: DataTransfer): Promise<Selected[]> {
  const items = [...data.items].map((item) => ({ entry: item.webkitGetAsEntry(), file: item.getAsFile() }));
  const found: Selected[] = [];
  for (const { entry, file } of items) {
    if (entry?.isDirectory) await collect(entry, entry.name, found);
    else if (file) found.push({ path: file.name, file });
  }
  return found;
}
