// Warns before content from restricted items is published or sent.
import type { VNode } from "preact";
import { Notice, Paths } from "../ui/basics";

export function RestrictedWarning({ paths, reader }: { paths: string[]; reader: string }): VNode | null {
  if (paths.length === 0) return null;
  return (
    <Notice tone="warning">
      <strong>This includes restricted content, which {reader} will be able to read:</strong>
      <Paths paths={paths} />
    </Notice>
  );
}
