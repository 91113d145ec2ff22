// The Messages screen.
import { ArrowLeft, Download, MessageSquare, Paperclip, SendHorizontal, SquarePen } from "lucide-preact";
import type { VNode } from "preact";
import { useEffect, useLayoutEffect, useRef } from "preact/hooks";
import { api } from "../api/client";
import { changes } from "../api/live";
import { user } from "../api/session";
import { FileIcon } from "../files/kinds";
import { pick } from "../files/picker";
import { FileKind } from "../gen/coffer/v1/files_pb";
import type { Message } from "../gen/coffer/v1/peers_pb";
import { count, size, visible, when } from "../lib/format";
import { type Loaded, useLoad } from "../lib/load";
import { go, href, route } from "../lib/route";
import { download } from "../transfers/downloads";
import { Avatar, Button, Field, Name, Notice, useTitle } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Form, userName } from "../ui/form";
import { Empty, Show } from "../ui/states";
import { attempt } from "../ui/toasts";
import { type Inbox, markRead, send } from "./conversations";
import { showFingerprint } from "./person";

/** The limit of `SendMessage`. */
const TEXT_BYTES_MAX = 4096;

function start(): Promise<void> {
  return ask({
    title: "New message",
    body: <Field label="User or group" name="to" required />,
    action: "Continue",
    run: async (value) => {
      await api.permissions.getFingerprint({ user: userName(value("to")) });
      go(href("messages", `/${userName(value("to"))}`));
    },
  });
}

function Bubble({ message: { from, time, content, name, kind, bytes } }: { message: Message }): VNode {
  const saved = kind === FileKind.DIRECTORY ? `${name}.zip` : name;
  return (
    <li class={from === user.value.name ? "own" : ""}>
      {content.case === "path" ? (
        <div class="bubble line">
          <FileIcon name={name} kind={kind} />
          <span class="grow">
            <Name text={name} />
            <small>{size(bytes)}</small>
          </span>
          <Button
            label={`Download ${visible(name)}`}
            icon={Download}
            look="icon"
            onClick={() => download({ paths: [content.value], name: saved })}
          />
        </div>
      ) : (
        <p class="bubble" dir="auto">
          {content.value?.split(/\r?\n/).map(visible).join("\n")}
        </p>
      )}
      <small>
        {from} · {when(time)}
      </small>
    </li>
  );
}

function Composer({ to }: { to: string }): VNode {
  const attach = async (): Promise<void> => {
    const path = await pick({
      title: "Send a stored file",
      action: "Send this folder",
      from: `/${user.value.name}`,
      showsFiles: true,
    });
    if (path) await send(to, { case: "path", value: path });
  };
  const onKeyDown = (event: KeyboardEvent): void => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    (event.target as HTMLTextAreaElement).form?.requestSubmit();
  };
  return (
    <Form
      class="inline composer"
      onSubmit={async (value, form) => {
        const text = value("text").replaceAll("\r\n", "\n");
        if (new Blob([text]).size > TEXT_BYTES_MAX) throw new Error("This message is too long. Send it as a file");
        await send(to, { case: "text", value: text });
        form.reset();
      }}
    >
      <Button label="Attach a file" icon={Paperclip} look="icon" onClick={attach} />
      <textarea
        name="text"
        rows={1}
        aria-label={`Message to ${to}`}
        placeholder={`Message to ${to}`}
        required
        onKeyDown={onKeyDown}
      />
      <Button label="Send" icon={SendHorizontal} look="primary" />
    </Form>
  );
}

function Conversation({ name, inbox }: { name: string; inbox: Inbox }): VNode {
  const isRequest = inbox.requests.some(([sender]) => sender === name);
  const request = useLoad(
    async (signal) => (isRequest ? (await api.peers.listMessages({ all: true, from: name }, { signal })).messages : []),
    [name, isRequest],
    changes.messages.value,
  );
  const loaded = isRequest ? request : { data: inbox.conversations.get(name) ?? [], isLoading: false };
  const messages = loaded.data ?? [];
  const list = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => void list.current?.scrollTo(0, list.current.scrollHeight), [messages.length]);
  useEffect(() => {
    if (!isRequest && !document.hidden) void attempt(() => markRead(messages));
  }, [inbox]);
  return (
    <section class="detail">
      <div class="heading">
        <a class="button icon back" href={href("messages")} aria-label="All conversations">
          <ArrowLeft size={16} />
        </a>
        <h2 class="grow">{name}</h2>
        <Button label="Fingerprint" look="quiet" onClick={() => showFingerprint(name)} />
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it. */}
      <div ref={list} class="body" role="log" aria-label={`Messages with ${name}`} tabIndex={0}>
        {isRequest && (
          <Notice tone="info">
            <div class="line">
              <span class="grow">{name} is not one of your contacts. Be careful with their files and links.</span>
              <Button label="Accept" onClick={() => markRead(messages)} />
            </div>
          </Notice>
        )}
        <Show loaded={loaded} empty={<Empty icon={MessageSquare} title="No messages yet" />}>
          {(all) => (
            <ol class="messages">
              {all.map((message) => (
                <Bubble key={`${message.from}/${message.group}/${message.number}`} message={message} />
              ))}
            </ol>
          )}
        </Show>
      </div>
      <Composer to={name} />
    </section>
  );
}

export function Messages({ inbox }: { inbox: Loaded<Inbox> }): VNode {
  useTitle("Messages");
  const current = route.value.path.slice(1);
  const link = (name: string, summary: string, unread: number): VNode => (
    <a key={name} href={href("messages", `/${name}`)} aria-current={name === current ? "page" : undefined}>
      <Avatar name={name} />
      <span class="grow">
        {name}
        <small>
          <Name text={summary} />
        </small>
      </span>
      {unread > 0 && (
        <span class="count">
          {unread}
          <span class="hidden"> unread</span>
        </span>
      )}
    </a>
  );
  const summaryOf = (last?: Message): string =>
    last?.content.case === "text" ? last.content.value.replace(/\s+/g, " ") : (last?.name ?? "");
  return (
    <div class={`split ${current && inbox.data ? "opened" : ""}`}>
      <section class="index">
        <div class="heading">
          <h1 class="grow">Messages</h1>
          <Button label="New message" icon={SquarePen} look="icon" onClick={start} />
        </div>
        <Show loaded={inbox}>
          {({ conversations, requests }) => (
            <>
              {conversations.size + requests.length === 0 && <Empty icon={MessageSquare} title="No messages yet" />}
              {[...conversations].map(([name, all]) =>
                link(name, summaryOf(all.at(-1)), all.filter((it) => it.unread).length),
              )}
              {requests.length > 0 && <h2>Requests</h2>}
              {requests.map(([name, total]) => link(name, count(total, "message"), Number(total)))}
            </>
          )}
        </Show>
      </section>
      {current && inbox.data ? (
        <Conversation key={current} name={current} inbox={inbox.data} />
      ) : (
        <section class="detail">
          <Empty icon={MessageSquare} title="Select a conversation">
            Messages are encrypted like files, and wait for recipients who are offline.
          </Empty>
        </section>
      )}
    </div>
  );
}
