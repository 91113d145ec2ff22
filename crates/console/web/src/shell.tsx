// The frame around every screen of a logged-in user.
import {
  ArrowDownUp,
  Folder,
  Globe,
  Menu,
  MessageSquare,
  Radio,
  ScrollText,
  Search,
  SearchX,
  Server,
  Share2,
  ShieldCheck,
  Trash2,
  Users,
} from "lucide-preact";
import type { VNode } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { Custody } from "./account/custody";
import { Account } from "./account/page";
import { api, verificationFailures } from "./api/client";
import { changes, watch } from "./api/live";
import { user } from "./api/session";
import { currentFolder, Files } from "./files/page";
import { Trash } from "./files/trash";
import { size } from "./lib/format";
import { type Loaded, useLoad } from "./lib/load";
import { go, href, route } from "./lib/route";
import { Audit } from "./oversight/audit";
import { Cluster } from "./oversight/cluster";
import { Security } from "./oversight/security";
import { type Inbox, loadInbox } from "./people/conversations";
import { Groups } from "./people/groups";
import { Messages } from "./people/messages";
import { Peers } from "./people/peers";
import { Published } from "./people/published";
import { Shared } from "./people/shared";
import { followRunning } from "./transfers/downloads";
import { Transfers, Tray } from "./transfers/view";
import { Avatar, Button, Name, Notice } from "./ui/basics";
import { Dialogs } from "./ui/dialogs";
import { Menu as PopupMenu } from "./ui/menu";
import { Empty } from "./ui/states";
import { Toasts, undo } from "./ui/toasts";

const SECTIONS = [
  [
    ["files", "Files", Folder],
    ["shared", "Shared", Share2],
    ["groups", "Groups", Users],
    ["trash", "Trash", Trash2],
  ],
  [
    ["peers", "Peers", Radio],
    ["published", "Published", Globe],
    ["messages", "Messages", MessageSquare],
    ["transfers", "Transfers", ArrowDownUp],
  ],
  [
    ["audit", "Audit log", ScrollText],
    ["security", "Security", ShieldCheck],
    ["cluster", "Cluster", Server],
  ],
] as const;

const PAGES = new Map<string, (props: { inbox: Loaded<Inbox> }) => VNode>(
  Object.entries({
    files: Files,
    shared: Shared,
    groups: Groups,
    trash: Trash,
    peers: Peers,
    published: Published,
    messages: Messages,
    transfers: Transfers,
    audit: Audit,
    security: Security,
    cluster: Cluster,
    account: Account,
  }),
);

function NotFound(): VNode {
  return <Empty icon={SearchX} title="This page does not exist" />;
}

function Quota(): VNode | null {
  const { data } = useLoad((signal) => api.files.getQuota({}, { signal }), []);
  if (!data) return null;
  const { usedBytes, limitBytes } = data;
  return (
    <div class="quota">
      {limitBytes !== undefined && <progress aria-label="Quota" max={Number(limitBytes)} value={Number(usedBytes)} />}
      <small>
        {limitBytes === undefined ? `${size(usedBytes)} used` : `${size(usedBytes)} of ${size(limitBytes)} used`}
      </small>
    </div>
  );
}

function SearchBox(): VNode {
  const { page, query } = route.value;
  const input = useRef<HTMLInputElement>(null);
  useEffect(() => {
    if (input.current) input.current.value = query.q ?? "";
  }, [query.q]);
  const search = (event: Event): void => {
    event.preventDefault();
    const moment = page === "files" ? { at: query.at, rev: query.rev } : {};
    go(href("files", currentFolder(), { ...moment, q: input.current?.value.trim() }));
    document.querySelector("main")?.focus();
  };
  return (
    <search>
      <form onSubmit={search}>
        <Search size={16} />
        <input
          ref={input}
          id="search"
          type="search"
          aria-label="Search files"
          placeholder={page === "files" ? "Search this folder" : "Search my files"}
          autocomplete="off"
        />
      </form>
    </search>
  );
}

function onShortcut(event: KeyboardEvent): void {
  if ((event.target as Element).closest("input:not([type=checkbox]), textarea, select, dialog")) return;
  if (event.key === "/") document.getElementById("search")?.focus();
  else if (event.key === "z" && (event.ctrlKey || event.metaKey)) undo();
  else return;
  event.preventDefault();
}

export function Shell(): VNode {
  const { page } = route.value;
  const [isDrawerOpen, setDrawerOpen] = useState(false);
  const inbox = useLoad(loadInbox, [], changes.messages.value);
  const main = useRef<HTMLElement>(null);
  useEffect(() => {
    const control = new AbortController();
    watch(control.signal);
    followRunning().catch(() => {});
    addEventListener("keydown", onShortcut, { signal: control.signal });
    return () => control.abort();
  }, []);
  useEffect(() => setDrawerOpen(false), [route.value]);
  const Screen = PAGES.get(page) ?? NotFound;
  const unread = inbox.data?.unread ?? 0;
  return (
    <div class={`shell ${isDrawerOpen ? "drawer" : ""}`}>
      <header>
        <button
          type="button"
          class="button skip"
          onClick={() => (main.current?.querySelector<HTMLElement>(".grid") ?? main.current)?.focus()}
        >
          Skip to content
        </button>
        <span class="narrow">
          <Button label="Navigation" icon={Menu} look="icon" onClick={() => setDrawerOpen(!isDrawerOpen)} />
        </span>
        <a class="brand" href={href("files")}>
          <img src="/icon.svg" alt="" width={28} height={28} />
          Coffer
        </a>
        <SearchBox />
        <Custody />
        <a class="me" href={href("account")} aria-label={`Account of ${user.value.name}`}>
          <Avatar name={user.value.name} />
          <span>{user.value.name}</span>
        </a>
      </header>
      <nav class="sidebar" aria-label="Main">
        {SECTIONS.map((section) => (
          <div key={section[0][0]}>
            {section.map(([key, label, Icon]) => (
              <a
                key={key}
                href={href(key)}
                aria-current={key === page ? "page" : undefined}
                onClick={() => {
                  setDrawerOpen(false);
                  main.current?.focus();
                }}
              >
                <Icon size={18} />
                <span class="grow">{label}</span>
                {key === "messages" && unread > 0 && (
                  <span class="count">
                    {unread}
                    <span class="hidden"> unread</span>
                  </span>
                )}
              </a>
            ))}
          </div>
        ))}
        <Quota />
      </nav>
      <main ref={main} tabIndex={-1}>
        {verificationFailures.value.length > 0 && (
          <Notice tone="bad">
            <strong>
              A server's answer failed verification. What you see may be incomplete; tell your administrator.
            </strong>
            {verificationFailures.value.slice(0, 3).map((text) => (
              <p key={text}>
                <Name text={text} />
              </p>
            ))}
          </Notice>
        )}
        <Screen inbox={inbox} />
      </main>
      <Tray />
      <Toasts />
      <PopupMenu />
      <Dialogs />
    </div>
  );
}
