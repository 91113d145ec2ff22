// Messages, grouped by the user or group that they were exchanged with.
import { api } from "../api/client";
import { announce } from "../api/live";
import { user } from "../api/session";
import { askAbout } from "../files/effects";
import type { Message, SendMessageRequest } from "../gen/coffer/v1/peers_pb";
import { ms, quoted } from "../lib/format";
import { nameOf } from "../lib/paths";
import { Field } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { userName } from "../ui/form";
import { toast } from "../ui/toasts";
import { withKeyCheck } from "./person";
import { RestrictedWarning } from "./restricted";

export interface Inbox {
  /** The most recently active first; each has its messages oldest first. */
  conversations: Map<string, Message[]>;
  /** Unknown senders and their message counts. */
  requests: [string, bigint][];
  unread: number;
}

export async function loadInbox(signal: AbortSignal): Promise<Inbox> {
  const received = await api.peers.listMessages({ all: true }, { signal });
  const sent = await api.peers.listMessages({ sent: true }, { signal });
  // A message to a group is also in its sender's inbox.
  const others = received.messages.filter((message) => message.from !== user.peek().name);
  const conversations = new Map<string, Message[]>();
  for (const message of [...others, ...sent.messages].sort((a, b) => ms(b.time) - ms(a.time))) {
    const name = message.to || message.group || message.from;
    conversations.set(name, [message, ...(conversations.get(name) ?? [])]);
  }
  const requests = Object.entries(received.unknown).filter(([name]) => name !== user.peek().name);
  return { conversations, requests, unread: others.filter((message) => message.unread).length + requests.length };
}

export async function markRead(messages: Message[]): Promise<void> {
  const last = new Map(messages.filter((it) => it.unread).map((it) => [`${it.from}/${it.group}`, it]));
  for (const { from, group, number } of last.values()) await api.peers.markRead({ from, group, number });
  if (last.size > 0) announce("messages");
}

/** Asks before it sends restricted content. Resolves to false if the user cancels. */
export async function send(to: string, content: SendMessageRequest["content"]): Promise<boolean> {
  const request = { to, content, recursive: true };
  if (content.case === "path") {
    const { restricted } = await api.peers.sendMessage({ ...request, dryRun: true });
    const question = {
      title: `Send ${quoted(nameOf(content.value))} to ${to}?`,
      effects: { access: [] },
      body: <RestrictedWarning paths={restricted} reader={to} />,
      actions: ["Send anyway"],
    };
    if (restricted.length > 0 && !(await askAbout(question))) return false;
  }
  await withKeyCheck(to, () => api.peers.sendMessage(request));
  announce("messages");
  return true;
}

export function askForRecipient(path: string): Promise<void> {
  return ask({
    title: `Send ${quoted(nameOf(path))}`,
    body: <Field label="User or group" name="to" hint="They get a copy as a message." required />,
    action: "Send",
    run: async (value) => {
      const to = userName(value("to"));
      if (await send(to, { case: "path", value: path })) toast({ text: `Sent to ${to}.` });
    },
  });
}
