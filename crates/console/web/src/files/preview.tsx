// Previews. Media come from a sandboxed link; everything else, including HTML and SVG, is shown as plain text.
import { ChevronLeft, ChevronRight, Download, EyeOff, X } from "lucide-preact";
import type { VNode } from "preact";
import { useEffect, useState } from "preact/hooks";
import { api } from "../api/client";
import { type Loaded, useLoad } from "../lib/load";
import { download } from "../transfers/downloads";
import { Button, Name } from "../ui/basics";
import { Modal } from "../ui/dialogs";
import { Empty, Show } from "../ui/states";
import { typeOf } from "./kinds";
import type { Moment } from "./moment";

const TEXT_BYTES_MAX = 1 << 20;

interface Source {
  path: string;
  name: string;
  moment?: Moment;
}

/** A preview is loaded once, so that a reload of the screen does not restart a video. */
function useOnce<T>(load: (signal: AbortSignal) => Promise<T>): Loaded<T> {
  const [kept] = useState<{ data?: T }>({});
  return useLoad(async (signal) => {
    kept.data ??= await load(signal);
    return kept.data;
  }, []);
}

function Unavailable(): VNode {
  return (
    <Empty icon={EyeOff} title="No preview">
      Download the file to open it.
    </Empty>
  );
}

function Media({ path, name, moment }: Source): VNode {
  const link = useOnce((signal) =>
    api.transfers.createDownload({ paths: [path], name, inline: true, ...moment }, { signal }),
  );
  const [hasFailed, setFailed] = useState(false);
  if (hasFailed) return <Unavailable />;
  const type = typeOf(name);
  const Player = type === "audio" ? "audio" : "video";
  return (
    <Show loaded={link}>
      {({ url }) => {
        if (type === "pdf") return <iframe src={url} title={name} />;
        if (type === "image") return <img src={url} alt={name} onError={() => setFailed(true)} />;
        return <Player src={url} controls onError={() => setFailed(true)} />;
      }}
    </Show>
  );
}

function decode(bytes: Uint8Array): string | undefined {
  const encoding = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.subarray(0, 2).join()] ?? "utf-8";
  const text = new TextDecoder(encoding).decode(bytes, { stream: true });
  return text.includes("\0") ? undefined : text;
}

function Text({ path, moment }: Source): VNode {
  const file = useOnce((signal) => api.files.get({ path, length: BigInt(TEXT_BYTES_MAX), ...moment }, { signal }));
  return (
    <Show loaded={file}>
      {({ content, fileLength }) => {
        const text = content.case === "data" ? decode(content.value) : "";
        if (text === undefined) return <Unavailable />;
        return (
          // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it.
          <pre tabIndex={0}>
            {text || <em>This file is empty.</em>}
            {fileLength > TEXT_BYTES_MAX && <em>{"\n\n"}Only the first 1 MiB is shown.</em>}
          </pre>
        );
      }}
    </Show>
  );
}

interface PreviewProps extends Source {
  onClose: () => void;
  previous?: () => void;
  next?: () => void;
}

export function Preview({ onClose, previous, next, ...source }: PreviewProps): VNode {
  const { path, name, moment } = source;
  useEffect(() => {
    const onKey = ({ key, target }: KeyboardEvent): void => {
      if (target instanceof HTMLMediaElement) return;
      if (key === "ArrowLeft") previous?.();
      if (key === "ArrowRight") next?.();
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  });
  const Content = ["image", "audio", "video", "pdf"].includes(typeOf(name)) ? Media : Text;
  return (
    <Modal class="preview" title={<Name text={name} />} onClose={onClose}>
      <div class="actions">
        <Button
          label="Download"
          icon={Download}
          look="icon"
          onClick={() => download({ paths: [path], name, ...moment })}
        />
        {(previous || next) && (
          <>
            <Button
              label="Previous file"
              icon={ChevronLeft}
              look="icon"
              disabled={!previous}
              onClick={() => previous?.()}
            />
            <Button label="Next file" icon={ChevronRight} look="icon" disabled={!next} onClick={() => next?.()} />
          </>
        )}
        <Button label="Close" icon={X} look="icon" onClick={onClose} />
      </div>
      <div class="content">
        <Content key={path} {...source} />
      </div>
    </Modal>
  );
}
