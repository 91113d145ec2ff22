// Peer and message events. One tab holds the stream for all, because HTTP/1.1 allows only six connections.
import { signal } from "@preact/signals";
import { WatchPeersResponse_Event as Event } from "../gen/coffer/v1/peers_pb";
import { pause } from "../lib/async";
import { api } from "./client";

const RECONNECT_MS = 3000;

/** Counters that rise when the peers or the messages may have changed. */
export const changes = { peers: signal(0), messages: signal(0) };

const tabs = new BroadcastChannel("events");
tabs.onmessage = ({ data }: MessageEvent<keyof typeof changes>) => changes[data].value++;

export function announce(what: keyof typeof changes): void {
  changes[what].value++;
  tabs.postMessage(what);
}

/** Watches until `signal` aborts. */
export function watch(signal: AbortSignal): void {
  const hold = async (): Promise<void> => {
    while (!signal.aborted) {
      try {
        for await (const { event } of api.peers.watchPeers({}, { signal })) {
          if (event !== Event.UNSPECIFIED) announce(event === Event.MESSAGE ? "messages" : "peers");
        }
      } catch {
        // The screens report an outage when they reload below.
      }
      await pause(RECONNECT_MS, signal);
      announce("peers");
      announce("messages");
    }
  };
  navigator.locks.request("events", { signal }, hold).catch(() => {});
}
