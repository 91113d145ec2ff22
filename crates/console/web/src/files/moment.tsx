// Viewing a folder as it was, and rolling it back.
import { type Timestamp, timestampFromMs } from "@bufbuild/protobuf/wkt";
import { History } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import type { RestoreResponse } from "../gen/coffer/v1/files_pb";
import { count, localInput, quoted } from "../lib/format";
import { refresh } from "../lib/load";
import { nameOf } from "../lib/paths";
import { type Query, setQuery } from "../lib/route";
import { Button, Field } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { toast } from "../ui/toasts";
import { askAbout, type Effects, reportUnexpected } from "./effects";

/** The request fields that select a moment; none for the present. */
export interface Moment {
  at?: Timestamp;
  atRevision?: bigint;
}

/** `at` is in ms since the Unix epoch, and `rev` is a revision. */
export function momentOf({ at = "", rev = "" }: Query): Moment | undefined {
  if (/^\d{1,18}$/.test(rev)) return { atRevision: BigInt(rev) };
  return /^\d{1,14}$/.test(at) ? { at: timestampFromMs(Number(at)) } : undefined;
}

function viewAt(input: string): void {
  // The input has whole seconds, and the view includes all of the last one.
  const time = new Date(input).getTime() + 999;
  if (time > 0) setQuery({ at: String(Math.min(time, Date.now())), rev: undefined });
}

export function askForMoment(): Promise<void> {
  const now = localInput(Date.now());
  return ask({
    title: "View this folder as it was",
    body: (
      <Field label="Date and time" name="at" type="datetime-local" step={1} max={now} defaultValue={now} required />
    ),
    action: "View",
    run: (value) => viewAt(value("at")),
  });
}

/** Rolls back what a dry run with this `revision` found. Later changes stay. */
async function apply(path: string, moment: Moment, revision: bigint, expected: Effects): Promise<RestoreResponse> {
  const done = await api.files.restore({ path, ...moment, dryRunRevision: revision }).finally(refresh);
  reportUnexpected(expected.access, done.access);
  if (done.kept[0] !== undefined) {
    const text = `${count(done.kept.length, "item")} could not be restored, such as ${quoted(done.kept[0])}.`;
    toast({ text, isError: true });
  }
  return done;
}

async function undo(path: string, { revisionBefore, revisionAfter }: RestoreResponse): Promise<void> {
  const moment = { atRevision: revisionBefore };
  const effects = await api.files.restore({ path, ...moment, dryRun: true, dryRunRevision: revisionAfter });
  const question = { title: `Undo the restore of ${quoted(nameOf(path))}?`, effects, actions: ["Undo"] };
  if (effects.access.length > 0 && !(await askAbout(question))) return;
  await apply(path, moment, revisionAfter, effects);
  toast({ text: `Undid the restore of ${quoted(nameOf(path))}.` });
}

async function rollBack(path: string, moment: Moment): Promise<void> {
  const effects = await api.files.restore({ path, ...moment, dryRun: true });
  if (effects.added + effects.changed + effects.deleted === 0n) {
    toast({ text: "The folder has not changed since then." });
    return;
  }
  const body = (
    <>
      <p class="muted">The present state stays in the history, so you can undo this.</p>
      {effects.added > 0n && <p>{count(effects.added, "item")} will come back.</p>}
      {effects.changed > 0n && <p>{count(effects.changed, "item")} will get the earlier version.</p>}
    </>
  );
  if (!(await askAbout({ title: `Restore ${quoted(nameOf(path))}?`, effects, body, actions: ["Restore"] }))) return;
  toast({ text: `Restoring ${quoted(nameOf(path))}…` });
  const done = await apply(path, moment, effects.revisionBefore, effects);
  setQuery({ at: undefined, rev: undefined });
  toast({ text: `Restored ${quoted(nameOf(path))}.`, undo: () => undo(path, done) });
}

export function MomentBar({ path, query, moment }: { path: string; query: Query; moment: Moment }): VNode {
  return (
    <div class="moment">
      <History size={18} />
      <strong>{query.rev ? `Viewing revision ${query.rev}` : "Viewing the past"}</strong>
      <input
        type="datetime-local"
        aria-label="Date and time"
        step={1}
        value={query.rev ? "" : localInput(Number(query.at))}
        onChange={(event) => viewAt(event.currentTarget.value)}
      />
      <div class="actions">
        <Button label="Back to now" onClick={() => setQuery({ at: undefined, rev: undefined })} />
        <Button label="Restore this folder" look="primary" onClick={() => rollBack(path, moment)} />
      </div>
    </div>
  );
}
