// The Cluster screen.
import { Code } from "@connectrpc/connect";
import type { ComponentChildren, VNode } from "preact";
import { api } from "../api/client";
import { sentence } from "../api/errors";
import type { GetHealthResponse, GetStatusResponse, MemberStatus, NodeStatus } from "../gen/coffer/v1/cluster_pb";
import { count, size, when } from "../lib/format";
import { useLoad, useTicks } from "../lib/load";
import { Badge, Notice, Page, Table } from "../ui/basics";
import { Show } from "../ui/states";

/** Longer than the timeout, so that a reload never hides a failure. */
const REFRESH_MS = 10_000;
const TIMEOUT_MS = 8000;

/** Shows the commands in a remedy as code. */
function Remedy({ text }: { text: string }): VNode {
  return (
    <>
      {sentence(text)
        .split("`")
        .map((part, index) => (index % 2 ? <code key={part}>{part}</code> : part))}
    </>
  );
}

function Tile({ title, value, children }: { title: string; value: string; children: ComponentChildren }): VNode {
  return (
    <li class="card tile">
      <small>{title}</small>
      <strong>{value}</strong>
      <small>{children}</small>
    </li>
  );
}

function Tiles({ health, status }: { health: GetHealthResponse; status: GetStatusResponse }): VNode {
  const { members, nodes } = status;
  const voters = members.filter((member) => member.voter);
  const silent = nodes.filter((node) => !node.reachable).length;
  const missing = nodes.reduce((sum, node) => sum + node.missingChunks, 0n);
  const processes = [...members.map((it) => it.process), ...nodes.map((it) => it.process), status.gateway];
  const expiry = Math.min(...processes.map((process) => Number(process?.certificateExpiryMs) || Infinity));
  const days = Math.floor((expiry - Date.now()) / 86_400_000);
  return (
    <ul class="cards tiles">
      <Tile title="Free space" value={health.capacityBytes ? size(health.freeBytes) : "Unknown"}>
        of {size(health.capacityBytes)}, before replication
      </Tile>
      <Tile title="Missing copies" value={silent > 0 ? "Unknown" : missing.toLocaleString()}>
        {silent > 0 ? `${count(silent, "node")} unreachable` : `on ${count(nodes.length, "storage node")}`}
      </Tile>
      <Tile title="Quorum" value={`${voters.filter((member) => member.reachable).length} of ${voters.length}`}>
        {Math.floor(voters.length / 2) + 1} members are needed
      </Tile>
      <Tile title="Certificates" value={Number.isFinite(days) ? count(Math.max(days, 0), "day") : "Unknown"}>
        {Number.isFinite(days) && `the first expires on ${when(expiry, "day")}`}
      </Tile>
    </ul>
  );
}

function memberRow({ id, address, leader, voter, reachable, behind }: MemberStatus): ComponentChildren[] {
  const state = <Badge tone={reachable ? "good" : "bad"}>{reachable ? "Reachable" : "Unreachable"}</Badge>;
  return [
    address,
    state,
    leader ? "Leader" : voter ? "Follower" : "Catching up",
    reachable ? behind.toLocaleString() : "Unknown",
    <code key="id">{id.slice(0, 12)}</code>,
  ];
}

function nodeRow({ id, address, zone, reachable, fault, usedBytes, chunks }: NodeStatus): ComponentChildren[] {
  const state = (
    <Badge tone={reachable && !fault ? "good" : "bad"}>
      {reachable ? (fault ? "Read-only" : "Reachable") : "Unreachable"}
    </Badge>
  );
  return [
    address,
    state,
    reachable ? size(usedBytes) : "Unknown",
    reachable ? chunks.toLocaleString() : "Unknown",
    zone,
    <code key="id">{id.slice(0, 12)}</code>,
  ];
}

export function Cluster(): VNode {
  const loaded = useLoad(
    (signal) =>
      api.cluster.getHealth({}, { signal, timeoutMs: TIMEOUT_MS }).catch((error) => {
        throw error?.code === Code.DeadlineExceeded
          ? new Error("The metadata members do not answer. A majority of them must be running")
          : error;
      }),
    [],
    useTicks(REFRESH_MS),
  );
  return (
    <Page title="Cluster">
      <Show loaded={loaded}>
        {(health) => {
          const { headline, issues, status } = health;
          const tone = issues.some((issue) => issue.level === "problem")
            ? "bad"
            : issues.length > 0
              ? "warning"
              : "good";
          return (
            <>
              <Notice tone={tone}>
                <strong>{sentence(headline)}</strong>
                {issues.map(({ description, remedy }) => (
                  <p key={description}>
                    {sentence(description)} <Remedy text={remedy} />
                  </p>
                ))}
              </Notice>
              {status && (
                <>
                  <Tiles health={health} status={status} />
                  <h2>Metadata members</h2>
                  <Table
                    columns={["Address", "State", "Role", "~Entries behind", "~ID"]}
                    rows={status.members.map(memberRow)}
                  />
                  <h2>Storage nodes</h2>
                  <Table
                    columns={["Address", "State", "Stored", "~Chunks", "~Zone", "~ID"]}
                    rows={status.nodes.map(nodeRow)}
                  />
                </>
              )}
            </>
          );
        }}
      </Show>
    </Page>
  );
}
