// The loading, error and empty states of every list. An error never looks like an empty list.
import { CloudAlert, LoaderCircle, type LucideIcon } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { messageOf } from "../api/errors";
import { type Loaded, refresh } from "../lib/load";
import { Button } from "./basics";

interface EmptyProps {
  icon: LucideIcon;
  title: string;
  children?: ComponentChildren;
}

export function Empty({ icon: Icon, title, children }: EmptyProps): VNode {
  return (
    <div class="state">
      <Icon size={32} />
      <strong>{title}</strong>
      {children && <p>{children}</p>}
    </div>
  );
}

export function Loading(): VNode {
  return (
    <div class="state loading" role="status">
      <LoaderCircle size={24} />
      <span>Loading…</span>
      <small>This is taking longer than usual. The cluster may be unreachable.</small>
    </div>
  );
}

export function Failure({ error }: { error: unknown }): VNode {
  return (
    <div class="state failed" role="alert">
      <CloudAlert size={32} />
      <strong>This could not be loaded</strong>
      <p>{messageOf(error)}</p>
      <Button label="Try again" onClick={refresh} />
    </div>
  );
}

interface ShowProps<T> {
  loaded: Loaded<T> & { more?: () => void };
  /** Shown for an empty array. */
  empty?: VNode;
  children: (data: T) => ComponentChildren;
}

export function Show<T>({ loaded: { data, error, isLoading, more }, empty, children }: ShowProps<T>): VNode {
  if (error) return <Failure error={error} />;
  const isEmpty = Array.isArray(data) && data.length === 0;
  if (data === undefined || (isEmpty && isLoading)) return <Loading />;
  if (isEmpty && empty) return empty;
  return (
    <>
      {children(data)}
      {more && (
        <div class="more">
          <Button label="Show more" onClick={more} />
        </div>
      )}
    </>
  );
}
