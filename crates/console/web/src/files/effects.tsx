// Shows what a dry run of a move, copy or restore found, and asks before the real one.
import type { ComponentChildren, VNode } from "preact";
import type { AccessEffect } from "../gen/coffer/v1/files_pb";
import { count, quoted } from "../lib/format";
import { nameOf } from "../lib/paths";
import { Button, Notice, Paths } from "../ui/basics";
import { showDialog } from "../ui/dialogs";
import { toast } from "../ui/toasts";

/** How many items are named for each user. */
const NAMED_MAX = 3;
/** The server lists no more removed paths than this. */
const REMOVED_MAX = 1000;

type Access = Pick<AccessEffect, "path" | "gained" | "lost">;
type Change = "gained" | "lost";

export interface Effects {
  access: Access[];
  /** Paths that move to the trash. */
  removed?: string[];
}

function pathsByUser(access: Access[], change: Change): Map<string, string[]> {
  const paths = new Map<string, string[]>();
  for (const effect of access) {
    for (const user of effect[change]) {
      if (!paths.get(user)?.push(effect.path)) paths.set(user, [effect.path]);
    }
  }
  return paths;
}

function named(paths: string[]): string {
  const names = paths.slice(0, NAMED_MAX).map((path) => quoted(nameOf(path)));
  if (paths.length > NAMED_MAX) names.push(count(paths.length - NAMED_MAX, "other item"));
  return new Intl.ListFormat("en-GB").format(names);
}

/** Names every user, however many items there are. */
function Users({ access, change }: { access: Access[]; change: Change }): VNode | null {
  const users = [...pathsByUser(access, change)];
  if (users.length === 0) return null;
  return (
    <Notice tone={change === "gained" ? "warning" : "info"}>
      {users.map(([user, paths]) => (
        <div key={user}>
          <strong>{user}</strong> will {change === "gained" ? "gain" : "lose"} access to {named(paths)}.
        </div>
      ))}
    </Notice>
  );
}

export function hasEffects({ access, removed = [] }: Effects): boolean {
  return access.length + removed.length > 0;
}

interface Question {
  title: string;
  effects: Effects;
  /** What else the user should know. */
  body?: ComponentChildren;
  /** The labels of the buttons that confirm; the last is the primary one. */
  actions: string[];
}

/** Resolves to the chosen action; `undefined` if the user cancels. */
export function askAbout({ title, effects, body, actions }: Question): Promise<string | undefined> {
  const { access, removed = [] } = effects;
  return showDialog<string>(title, (close) => (
    <div class="form">
      <Users access={access} change="gained" />
      <Users access={access} change="lost" />
      {body}
      {removed.length > 0 && (
        <div>
          <p>
            {removed.length >= REMOVED_MAX && "At least "}
            {count(removed.length, "item")} will move to the trash:
          </p>
          <Paths paths={removed} />
        </div>
      )}
      <div class="buttons">
        <Button label="Cancel" onClick={() => close()} />
        {actions.map((action) => (
          <Button
            key={action}
            label={action}
            look={action === actions.at(-1) ? "primary" : undefined}
            onClick={() => close(action)}
          />
        ))}
      </div>
    </div>
  ));
}

/** Reports the access changes that the dry run did not show, because an access list changed after it. */
export function reportUnexpected(expected: Access[], actual: Access[]): void {
  for (const change of ["lost", "gained"] as const) {
    const shown = pathsByUser(expected, change);
    const names = [...pathsByUser(actual, change).keys()].filter((name) => !shown.has(name));
    if (names.length > 0) toast({ text: `${names.join(", ")} ${change} access.`, isError: change === "gained" });
  }
}
