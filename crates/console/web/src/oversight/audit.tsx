// The Audit log screen.
import type { VNode } from "preact";
import { route, setQuery } from "../lib/route";
import { Button, Field, Notice, Page, Select } from "../ui/basics";
import { userName } from "../ui/form";
import { Events, MAIN_ACTIONS } from "./events";

const PERIODS: [string, string][] = [
  ["", "Any time"],
  ["1", "Last hour"],
  ["24", "Last 24 hours"],
  ["168", "Last 7 days"],
  ["720", "Last 30 days"],
];
const KINDS: Record<string, [label: string, actions: string[]]> = {
  "": ["Main actions", MAIN_ACTIONS],
  reads: ["Reads", ["read"]],
  changes: ["Changes", ["create", "commit", "rename", "move", "remove", "undelete", "request_purge"]],
  sharing: ["Sharing", ["share", "revoke", "create_group"]],
  logins: [
    "Logins",
    ["open_session", "close_session", "end_sessions", "login_unfinished", "update_user", "renew_user"],
  ],
  all: ["Everything", []],
};

export function Audit(): VNode {
  const { hours = "", user = "", kind = "", refused, trace } = route.value.query;
  // A refused request counts whatever its action.
  const actions = !kind && (refused || trace) ? [] : KINDS[kind]?.[1];
  return (
    <Page title="Audit log">
      <div class="filters">
        <Select label="Time" options={PERIODS} value={hours} onChange={(next) => setQuery({ hours: next })} />
        <Field
          label="Person"
          placeholder="Anyone"
          defaultValue={user}
          onChange={(event) => setQuery({ user: userName(event.currentTarget.value) })}
        />
        <Select
          label="Action"
          options={Object.entries(KINDS).map(([key, [label]]) => [key, label])}
          value={kind}
          onChange={(next) => setQuery({ kind: next })}
        />
        <label class="check">
          <input
            type="checkbox"
            checked={Boolean(refused)}
            onChange={() => setQuery({ refused: refused ? undefined : "1" })}
          />
          Denied or failed only
        </label>
      </div>
      {trace && (
        <Notice tone="info">
          <div class="line">
            <span class="grow">These are the events of one command.</span>
            <Button label="Show all" onClick={() => setQuery({ trace: undefined })} />
          </div>
        </Notice>
      )}
      <Events
        filter={{
          hours: Math.floor(Number(hours)) || undefined,
          user,
          actions,
          refused: Boolean(refused),
          traceId: trace,
          withLookups: kind === "all",
        }}
      />
    </Page>
  );
}
