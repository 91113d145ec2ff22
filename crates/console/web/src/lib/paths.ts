// Absolute remote paths, such as /alice/docs/report.pdf.

export function nameOf(path: string): string {
  return path.slice(path.lastIndexOf("/") + 1);
}

export function parentOf(path: string): string {
  return path.slice(0, path.lastIndexOf("/")) || "/";
}

export function homeOf(path: string): string {
  return path.split("/")[1] ?? "";
}

/** Whether a path is in the folder where Coffer keeps a user's messages. */
export function isInternal(path: string): boolean {
  return path.split("/")[2] === ".coffer";
}

export function join(directory: string, name: string): string {
  return `${directory === "/" ? "" : directory}/${name}`;
}

/** A name's stem, and its extension with the dot. */
export function splitName(name: string): [string, string] {
  const [, stem = name, extension = ""] = name.match(/^(.+?)((?:\.tar)?\.\w{1,8})$/s) ?? [];
  return [stem, extension];
}

/** Rejects what the server would read as a path. It checks everything else itself. */
export function checkedName(name: string): string {
  if (name.includes("/")) throw new Error("A name cannot contain a slash");
  if (!name.trim()) throw new Error("Enter a name");
  if ([".", ".."].includes(name.trim())) throw new Error("Enter a name other than “.” or “..”");
  return name;
}
