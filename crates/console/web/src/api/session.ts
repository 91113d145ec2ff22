// Who is logged in. The token lives in sessionStorage and reaches new tabs by BroadcastChannel. There are no cookies,
// because all ports of a host share them.
import { effect, signal } from "@preact/signals";
import { api, rejected, token } from "./client";
import { isSessionOver, messageOf } from "./errors";

/** How long a new tab waits for another tab's token. */
const ASK_MS = 400;

export type Session =
  | { state: "starting" }
  /** The local console was opened without a valid link. */
  | { state: "locked"; message?: string }
  | { state: "unreachable"; message: string }
  | { state: "anonymous"; hasExpired: boolean }
  | { state: "open" };

export const session = signal<Session>({ state: "starting" });
/** Whether a gateway serves this page, and not `coffer console`. */
export const isGateway = signal(false);
export const user = signal({ name: "", atGateway: false });

const tabs = new BroadcastChannel("session");

function setToken(value: string): void {
  token.value = value;
  sessionStorage.setItem("token", value);
}

async function connect(): Promise<void> {
  try {
    isGateway.value = (await api.account.getLoginOptions({})).gateway;
  } catch (error) {
    session.value = isSessionOver(error) ? { state: "locked" } : { state: "unreachable", message: messageOf(error) };
    return;
  }
  const anonymous: Session = { state: "anonymous", hasExpired: user.peek().name !== "" };
  try {
    if (!token.peek()) {
      session.value = anonymous;
      return;
    }
    const { name, atGateway } = await api.account.getAccount({});
    // Nothing of the previous user may stay in memory.
    if (![name, ""].includes(user.peek().name)) restart();
    user.value = { name, atGateway };
    session.value = { state: "open" };
  } catch (error) {
    session.value = isSessionOver(error) ? anonymous : { state: "unreachable", message: messageOf(error) };
  }
}

function restart(): void {
  sessionStorage.removeItem("uploads");
  history.replaceState(null, "", "/");
  location.reload();
}

/** Uses the code in the address or a known token, and finds out who is logged in. */
export async function start(): Promise<void> {
  const code = location.hash.match(/^#\/open\/(\w+)/)?.[1];
  let message: string | undefined;
  if (code) {
    location.replace("#/");
    try {
      return await logIn((await api.account.openConsole({ code })).token);
    } catch (error) {
      message = messageOf(error);
    }
  }
  if (!token.peek()) {
    tabs.postMessage({ ask: true });
    await new Promise((resolve) => setTimeout(resolve, ASK_MS));
  }
  await connect();
  if (session.peek().state === "locked") session.value = { state: "locked", message };
}

/** Continues with a new token in all tabs. */
export async function logIn(value: string): Promise<void> {
  setToken(value);
  tabs.postMessage({ token: value, isNew: true });
  await connect();
}

export async function logOut(): Promise<void> {
  await api.files.logout({});
  tabs.postMessage({ isOver: true });
  leave();
}

function leave(): void {
  // The local console's token can still log in.
  if (isGateway.peek()) setToken("");
  restart();
}

tabs.onmessage = ({ data }: MessageEvent<{ ask?: true; token?: string; isNew?: true; isOver?: true }>) => {
  if (data.ask && token.peek()) tabs.postMessage({ token: token.peek() });
  if (data.isOver) leave();
  if (data.token && (data.isNew || !token.peek())) {
    setToken(data.token);
    void connect();
  }
};

effect(() => {
  if (rejected.value?.token === token.peek() && session.peek().state === "open") {
    session.value = { state: "anonymous", hasExpired: true };
    void connect();
  }
});
