// What a file name says about the content.
import {
  File,
  FileArchive,
  FileCode,
  FileImage,
  FileMusic,
  FileSpreadsheet,
  FileSymlink,
  FileText,
  FileVideoCamera,
  Folder,
  type LucideIcon,
} from "lucide-preact";
import type { VNode } from "preact";
import { FileKind } from "../gen/coffer/v1/files_pb";
import { nameOf } from "../lib/paths";
import { href } from "../lib/route";
import { Name } from "../ui/basics";

/** The first four are those that the server lets a browser display. */
const TYPES = [
  ["image", FileImage, /\.(avif|bmp|gif|ico|jpe?g|png|webp)$/i],
  ["audio", FileMusic, /\.(aac|flac|m4a|mp3|ogg|opus|wav)$/i],
  ["video", FileVideoCamera, /\.(m4v|mov|mp4|ogv|webm)$/i],
  ["pdf", FileText, /\.pdf$/i],
  ["document", FileText, /\.(docx?|md|odt|rtf|txt)$/i],
  ["sheet", FileSpreadsheet, /\.(csv|ods|tsv|xlsx?)$/i],
  ["archive", FileArchive, /\.(7z|bz2|gz|rar|tar|tgz|xz|zip|zst)$/i],
  ["code", FileCode, /\.(c|css|go|html?|js|json|py|rs|sh|sql|svg|toml|ts|xml|ya?ml)$/i],
] as const;

export type Type = (typeof TYPES)[number][0] | "directory" | "other";

function classify(name: string, kind: FileKind): readonly [Type, LucideIcon, ...unknown[]] {
  if (kind === FileKind.DIRECTORY) return ["directory", Folder];
  if (kind === FileKind.SYMLINK) return ["other", FileSymlink];
  return TYPES.find(([, , pattern]) => pattern.test(name)) ?? ["other", File];
}

export function typeOf(name: string): Type {
  return classify(name, FileKind.FILE)[0];
}

export function FileIcon({ name, kind }: { name: string; kind: FileKind }): VNode {
  const [type, Icon] = classify(name, kind);
  return <Icon size={20} class={`type ${type}`} />;
}

/** An item's icon and name, linked unless it is `gone`. */
export function ItemLink({ path, kind, gone }: { path: string; kind: FileKind; gone?: boolean }): VNode {
  const content = (
    <>
      <FileIcon name={path} kind={kind} />
      <Name text={nameOf(path)} />
    </>
  );
  return gone ? (
    <span class="item">{content}</span>
  ) : (
    <a class="item" href={href("files", path)}>
      {content}
    </a>
  );
}
