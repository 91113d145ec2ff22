// Waiting, retrying and bounded concurrency.
import { isTransient } from "../api/errors";

const RETRY_MS = [250, 1000, 2000, 4000, 8000];

export function pause(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const abort = (): void => reject(signal?.reason);
    signal?.addEventListener("abort", abort, { once: true });
    setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, ms);
  });
}

/** Repeats an idempotent call a few times while it fails transiently. */
export async function retrying<T>(call: () => Promise<T>, signal?: AbortSignal): Promise<T> {
  for (const ms of RETRY_MS) {
    try {
      return await call();
    } catch (error) {
      if (!isTransient(error)) throw error;
      await pause(ms, signal);
    }
  }
  return call();
}

/** Applies `work` to a few items at a time. A failure does not stop the others. */
export async function forEach<T>(
  items: T[],
  work: (item: T) => Promise<unknown>,
): Promise<{ done: T[]; failed: [T, unknown][] }> {
  const result = { done: [] as T[], failed: [] as [T, unknown][] };
  const rest = items.values();
  const worker = async (): Promise<void> => {
    for (const item of rest) {
      await work(item).then(
        () => result.done.push(item),
        (error) => result.failed.push([item, error]),
      );
    }
  };
  await Promise.all([worker(), worker(), worker()]);
  return result;
}
