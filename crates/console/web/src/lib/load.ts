// Hooks that load what a screen shows, and reload it after a change or when the window regains focus.
import { signal } from "@preact/signals";
import { useEffect, useRef, useState } from "preact/hooks";

const changes = signal(0);
const focuses = signal(0);
addEventListener("focus", () => focuses.value++);

/** Reloads everything on the screen. */
export function refresh(): void {
  changes.value++;
}

export interface Loaded<T> {
  data?: T;
  error?: unknown;
  /** Also true while `data` is partial. */
  isLoading: boolean;
}

/**
 * A change of `keys` discards the data. A change of `version` keeps it until the new data has arrived. `load` may
 * `show` partial data, which is used only if there is nothing better.
 */
export function useLoad<T>(
  load: (signal: AbortSignal, show: (partial: T) => void) => Promise<T>,
  keys: (string | number | boolean | undefined)[],
  version: string | number = 0,
): Loaded<T> {
  const key = JSON.stringify(keys);
  const [state, setState] = useState<Loaded<T> & { key: string }>({ key, isLoading: true });
  const last = useRef({ endedAt: 0, tookMs: 0, focuses: focuses.peek(), reloads: 0 }).current;
  if (last.focuses !== focuses.value) {
    last.focuses = focuses.value;
    // A long listing is not repeated for each switch between windows.
    if (!state.isLoading && Date.now() - last.endedAt > 20 * last.tookMs) last.reloads++;
  }
  useEffect(() => {
    const control = new AbortController();
    const startedAt = Date.now();
    const hasData = state.key === key && state.data !== undefined && !state.isLoading;
    const set = (next: Loaded<T>): void => {
      if (control.signal.aborted) return;
      Object.assign(last, { endedAt: Date.now(), tookMs: Date.now() - startedAt });
      setState({ key, ...next });
    };
    load(control.signal, (data) => hasData || set({ data, isLoading: true })).then(
      (data) => set({ data, isLoading: false }),
      (error) => set({ error: error ?? "failed", isLoading: false }),
    );
    return () => control.abort();
  }, [key, version, changes.value, last.reloads]);
  return state.key === key ? state : { isLoading: true };
}

type FetchPage<T> = (pageToken: string, signal: AbortSignal) => Promise<[items: T[], nextPageToken: string]>;

export interface Paged<T> extends Loaded<T[]> {
  /** Set while more items may exist. */
  more?: () => void;
}

/** The first items of a paged listing, and more on request. */
export function usePages<T>(fetchPage: FetchPage<T>, keys: (string | boolean)[]): Paged<T> {
  const [wanted, setWanted] = useState(50);
  const { data, ...rest } = useLoad(
    async (signal) => {
      const items: T[] = [];
      let token = "";
      do {
        const [page, next] = await fetchPage(token, signal);
        items.push(...page);
        token = next;
      } while (token && items.length < wanted);
      return { items, hasMore: token !== "" };
    },
    keys,
    wanted,
  );
  return { ...rest, data: data?.items, more: data?.hasMore ? () => setWanted(2 * data.items.length) : undefined };
}

/** A counter that rises at this interval while the page is visible. */
export function useTicks(ms: number): number {
  const [ticks, setTicks] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setTicks((count) => count + 1), ms);
    return () => clearInterval(timer);
  }, [ms]);
  return ticks;
}
