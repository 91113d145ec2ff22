// The Security screen: the findings of attack detection.
import { History, ScrollText, ShieldCheck } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { sentence } from "../api/errors";
import { user } from "../api/session";
import type { Finding } from "../gen/coffer/v1/audit_pb";
import { count, when } from "../lib/format";
import { useLoad, useTicks } from "../lib/load";
import { parentOf } from "../lib/paths";
import { href } from "../lib/route";
import { Badge, Button, Facts, Name, Notice, Page } from "../ui/basics";
import { showDialog } from "../ui/dialogs";
import { Empty, Show } from "../ui/states";

const REFRESH_MS = 15_000;
const PATHS_SHOWN = 3;

/** The deepest folder that contains all affected files. A finding names only some of them, so with more it is their home. */
function folderOf({ paths, count: total }: Finding): string {
  let folder = parentOf(paths[0] ?? `/${user.value.name}/x`);
  const contains = (): boolean => total <= paths.length && paths.every((path) => path.startsWith(`${folder}/`));
  while (parentOf(folder) !== "/" && !contains()) folder = parentOf(folder);
  return folder;
}

function explainExpected(id: string): Promise<unknown> {
  return showDialog("Mark as expected", (close) => (
    <div class="form">
      <p>
        Only an administrator can silence a finding, so that someone who has stolen a login cannot. Ask one to run this
        with their key:
      </p>
      <code class="digits">coffer alerts expect {id}</code>
      <div class="buttons">
        <Button label="Close" onClick={() => close()} />
      </div>
    </div>
  ));
}

function Card({ finding }: { finding: Finding }): VNode {
  const { id, severity, paths, revision, firstMs, traceIds } = finding;
  const before = revision > 0n ? { rev: String(revision) } : { at: String(firstMs - 1n) };
  return (
    <li class={`card ${finding.expected ? "" : severity}`}>
      <div class="badges">
        <Badge tone={severity === "critical" ? "bad" : "warning"}>
          {severity === "critical" ? "Critical" : "Warning"}
        </Badge>
        {finding.expected && <Badge tone="good">Expected</Badge>}
        {finding.active && <Badge tone="info">Active</Badge>}
      </div>
      <h2>{sentence(finding.summary)}</h2>
      <Facts
        facts={[
          ["Concerns", finding.subject],
          ["When", [...new Set([firstMs, finding.lastMs].map((time) => when(time, "exact")))].join(" to ")],
          ["Network", finding.network],
          ["Count", finding.count > 0n && finding.count.toLocaleString()],
          [
            "Files",
            paths.length > 0 && (
              <>
                {paths.slice(0, PATHS_SHOWN).map((path) => (
                  <div key={path}>
                    <Name text={path} />
                  </div>
                ))}
                {paths.length > PATHS_SHOWN && `and at least ${count(paths.length - PATHS_SHOWN, "other")}`}
              </>
            ),
          ],
          ["Rule", `${finding.rule} (finding ${id})`],
        ]}
      />
      <div class="actions">
        {(paths.length > 0 || revision > 0n) && (
          <a class="button" href={href("files", folderOf(finding), before)}>
            <History size={16} />
            View the folder just before
          </a>
        )}
        {traceIds[0] && (
          <a class="button" href={href("audit", "", { trace: traceIds[0] })}>
            <ScrollText size={16} />
            Show events
          </a>
        )}
        {!finding.expected && <Button label="This was expected" look="quiet" onClick={() => explainExpected(id)} />}
      </div>
    </li>
  );
}

export function Security(): VNode {
  const page = useLoad((signal) => api.audit.listFindings({}, { signal }), [], useTicks(REFRESH_MS));
  const rank = (finding: Finding): number => (finding.expected ? 2 : finding.severity === "critical" ? 0 : 1);
  return (
    <Page title="Security">
      <Show loaded={page}>
        {({ findings, disabled, nextPageToken }) => (
          <>
            {disabled && <Notice tone="warning">Attack detection is switched off in this cluster.</Notice>}
            {findings.length === 0 && !disabled && (
              <Empty icon={ShieldCheck} title="No findings">
                Coffer watches the audit log for password guessing, mass downloads, mass changes and ransomware.
                Findings about you and your files appear here.
              </Empty>
            )}
            <ul class="cards stacked">
              {[...findings]
                .sort((a, b) => rank(a) - rank(b))
                .map((finding) => (
                  <Card key={finding.id} finding={finding} />
                ))}
            </ul>
            {nextPageToken && (
              <p class="more muted">
                For older findings, run <code>coffer alerts</code>.
              </p>
            )}
          </>
        )}
      </Show>
    </Page>
  );
}
