// Asks what to do when an uploaded name already exists.
import { FileKind, type File as Item } from "../gen/coffer/v1/files_pb";
import { quoted, size, when } from "../lib/format";
import { nameOf } from "../lib/paths";
import { Facts } from "../ui/basics";
import { showDialog } from "../ui/dialogs";
import { Form } from "../ui/form";

export type Choice = "replace" | "keep" | "skip";

/** Files that were selected together. */
export interface Batch {
  count: number;
  choice?: Choice;
}

let previous: Promise<unknown> = Promise.resolve();

/** One question at a time, because its answer may apply to the rest of the batch. */
export function resolveConflict(batch: Batch, existing: Item, file: File): Promise<Choice> {
  const answer = previous.then(() => choose(batch, existing, file));
  previous = answer;
  return answer;
}

async function choose(batch: Batch, existing: Item, file: File): Promise<Choice> {
  const canReplace = existing.kind === FileKind.FILE;
  if (batch.choice && (canReplace || batch.choice !== "replace")) return batch.choice;
  const buttons: [Choice, string][] = [
    ["skip", "Skip"],
    ["keep", "Keep both"],
  ];
  if (canReplace) buttons.push(["replace", "Replace"]);
  const choice = await showDialog<Choice>(`${quoted(nameOf(existing.path))} already exists`, (close) => (
    <Form
      onSubmit={(value) => {
        if (value("all")) batch.choice = value("choice") as Choice;
        close(value("choice") as Choice);
      }}
      footer={buttons.map(([value, label]) => (
        <button key={value} type="submit" name="choice" value={value} class="button">
          {label}
        </button>
      ))}
    >
      <Facts
        facts={[
          ["Existing", canReplace ? `${size(existing.length)}, modified ${when(existing.modifiedAt)}` : "Not a file"],
          ["New", `${size(file.size)}, modified ${when(file.lastModified)}`],
        ]}
      />
      {canReplace && <p class="muted">If you replace it, the existing file stays available under Versions.</p>}
      {batch.count > 1 && (
        <label class="check">
          <input type="checkbox" name="all" /> Do this for all conflicts in this upload
        </label>
      )}
    </Form>
  ));
  return choice ?? "skip";
}
