// Audit events as sentences that expand to their details.
import { ScrollText } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { user as me } from "../api/session";
import type { AuditRecord, EventSeries } from "../gen/coffer/v1/audit_pb";
import { count, when } from "../lib/format";
import { usePages } from "../lib/load";
import { isInternal } from "../lib/paths";
import { Badge, Facts, Name, Notice } from "../ui/basics";
import { Empty, Show } from "../ui/states";

/** For each action: what was done, and what was attempted. */
const VERBS: Record<string, [done: string, attempted: string]> = {
  cancel_purge: ["cancelled a purge of", "cancel a purge of"],
  close_session: ["logged out", "log out"],
  commit: ["wrote", "write"],
  create: ["created", "create"],
  create_group: ["created the group", "create a group"],
  end_sessions: ["revoked all sessions", "revoke all sessions"],
  finish_login: ["entered the password", "log in"],
  list: ["looked at", "look at"],
  list_versions: ["listed the versions of", "list the versions of"],
  login_unfinished: ["failed to log in", "log in"],
  move: ["moved", "move"],
  open_session: ["logged in", "log in"],
  publish: ["published", "publish"],
  read: ["read", "read"],
  register: ["registered", "register"],
  rekey: ["rotated the keys of", "rotate the keys of"],
  remove: ["deleted", "delete"],
  rename: ["renamed", "rename"],
  request_purge: ["requested a purge of", "purge"],
  revoke: ["changed access to", "change access to"],
  set_attrs: ["changed the attributes of", "change the attributes of"],
  set_retention: ["set the retention rule of", "set the retention rule of"],
  share: ["shared", "share"],
  undelete: ["restored", "restore"],
  unpublish: ["unpublished", "unpublish"],
  unshare: ["revoked access to", "revoke access to"],
  update_user: ["changed the account", "change the account"],
};
/** The actions that have no object. */
const ABOUT_ACCOUNT = /session|login|register|user/;
/** What people do on purpose; the rest are steps of it. */
export const MAIN_ACTIONS = Object.keys(VERBS).filter(
  (action) => !["list", "list_versions", "finish_login", "rekey", "set_attrs"].includes(action),
);

export interface Filter {
  path?: string;
  user?: string;
  actions?: string[];
  series?: EventSeries;
  refused?: boolean;
  traceId?: string;
  /** Whether to include the lookups that clients make in order to show paths in this log. */
  withLookups?: boolean;
  /** How far back to look; all of the log by default. */
  hours?: number;
}

/** A conflict, after which clients retry, or one's own bookkeeping of messages. */
function isNoise({ decision, reason, user, paths }: AuditRecord): boolean {
  if (decision !== "allowed") return reason === "VERSION_CONFLICT";
  return user === me.peek().name && isInternal(paths[0] ?? "");
}

function Sentence({ record }: { record: AuditRecord }): VNode {
  const { user, action, operation, decision, paths, granted, revoked } = record;
  const verbs = VERBS[operation] ?? VERBS[action];
  const words = action.replaceAll("_", " ");
  const verb =
    decision === "allowed" ? (verbs?.[0] ?? `called “${words}”`) : `could not ${verbs?.[1] ?? `call “${words}”`}`;
  return (
    <span class="grow">
      <strong>{user || "Someone"}</strong> {verb}{" "}
      {paths[0] === undefined ? verbs && !ABOUT_ACCOUNT.test(action) && "an item" : <Name text={paths[0]} />}
      {paths.length > 1 && ` and ${count(paths.length - 1, "other item")}`}
      {granted.length > 0 && ` with ${granted.map(({ name, role }) => `${name} (${role})`).join(", ")}`}
      {revoked.length > 0 && ` for ${revoked.join(", ")}`}
      {record.count > 1n && `, ${count(record.count, "time")}`}
    </span>
  );
}

function Event({ record }: { record: AuditRecord }): VNode {
  return (
    <details class="event">
      <summary>
        <time>{when(record.timeMs, "exact")}</time>
        <Sentence record={record} />
        {record.decision === "denied" && <Badge tone="bad">Denied</Badge>}
        {record.decision === "failed" && <Badge tone="warning">Failed</Badge>}
      </summary>
      <Facts
        facts={[
          ["Action", record.action],
          ["Decision", record.decision],
          ["Reason", record.reason],
          [
            "Items",
            record.paths.length > 0 &&
              record.paths.map((path) => (
                <div key={path}>
                  <Name text={path} />
                </div>
              )),
          ],
          ["Address", record.address],
          ["Program", record.userAgent && <Name text={record.userAgent} />],
          ["Trace ID", record.traceId],
        ]}
      />
    </details>
  );
}

export function Events({ filter }: { filter: Filter }): VNode {
  const events = usePages<AuditRecord | string>(
    async (pageToken, signal) => {
      const sinceMs = filter.hours ? BigInt(Date.now() - filter.hours * 3_600_000) : 0n;
      const page = await api.audit.listEvents(
        { ...filter, sinceMs, pageToken, pageSize: 100, newestFirst: true },
        { signal },
      );
      const records = page.records
        .filter((record) => filter.withLookups || record.operation !== "find_path")
        .filter((record) => !filter.actions?.length || filter.refused || !isNoise(record));
      for (const { paths } of records) paths.sort((a, b) => Number(b === filter.path) - Number(a === filter.path));
      const gap = `${count(page.unreachableMembers.length, "metadata member")} did not answer, so events may be missing.`;
      return [page.unreachableMembers.length > 0 ? [gap, ...records] : records, page.nextPageToken];
    },
    [JSON.stringify(filter)],
  );
  return (
    <Show loaded={events} empty={<Empty icon={ScrollText} title="No events match" />}>
      {(all) => (
        <div class="events">
          {all.map((event, index) =>
            typeof event === "string" ? (
              <Notice key={String(index)} tone="warning">
                {event}
              </Notice>
            ) : (
              <Event key={`${event.timeMs}/${index}`} record={event} />
            ),
          )}
        </div>
      )}
    </Show>
  );
}
