// The Transfers screen, and the tray that summarises it.
import { ArrowDownUp, Download, RotateCw, Upload, X } from "lucide-preact";
import type { VNode } from "preact";
import { count, duration, size } from "../lib/format";
import { href, route } from "../lib/route";
import { Badge, Button, Name, Page, type Tone } from "../ui/basics";
import { Empty } from "../ui/states";
import { clearEnded, isActive, speedOf, type Transfer, transfers } from "./store";

const ROWS_MAX = 200;
/** In the order of the list. */
const STATES: Record<Transfer["state"], [Tone, string]> = {
  running: ["info", "In progress"],
  interrupted: ["warning", "Interrupted"],
  failed: ["bad", "Failed"],
  queued: ["info", "Waiting"],
  cancelled: ["warning", "Cancelled"],
  skipped: ["info", "Skipped"],
  done: ["good", "Done"],
};

function progressText(bytes: number, length: number | undefined, speed: number): string {
  const parts = [length === undefined ? size(bytes) : `${size(bytes)} of ${size(length)}`];
  if (speed > 0) parts.push(`${size(speed)}/s`);
  if (speed > 0 && length) parts.push(`${duration((length - bytes) / speed)} left`);
  return parts.join(" · ");
}

function Row({ transfer }: { transfer: Transfer }): VNode {
  const { name, state, bytes, length, place, error, isUpload, cancel, retry } = transfer;
  const [tone, label] = STATES[state];
  const Icon = isUpload ? Upload : Download;
  const canRetry = retry && ["failed", "cancelled", "interrupted"].includes(state);
  return (
    <li>
      <Icon size={18} aria-label={isUpload ? "Upload" : "Download"} role="img" />
      <div class="grow">
        <Name text={name} />
        {state === "running" && <progress aria-label={name} max={length} value={length ? bytes : undefined} />}
        <small>
          {state === "running" ? progressText(bytes, length, speedOf(transfer)) : size(length ?? bytes)}
          {place && (isUpload ? " · to " : " · from ")}
          {isUpload ? (
            <a href={href("files", place)}>
              <Name text={place} />
            </a>
          ) : (
            place
          )}
        </small>
        {error && <small class="error">{error}</small>}
      </div>
      <Badge tone={tone}>{label}</Badge>
      {canRetry && <Button label={state === "interrupted" ? "Resume" : "Retry"} icon={RotateCw} onClick={retry} />}
      {(isActive(transfer) || state === "interrupted") && (
        <Button label={`Cancel ${name}`} icon={X} look="icon" onClick={cancel} />
      )}
    </li>
  );
}

export function Transfers(): VNode {
  const all = transfers.value;
  const sorted = Object.keys(STATES).flatMap((state) => all.filter((it) => it.state === state));
  const [failed, active] = [all.filter((it) => it.state === "failed"), all.filter(isActive)];
  const actions = (
    <>
      {failed.length > 1 && <Button label="Retry all" onClick={() => Promise.all(failed.map((it) => it.retry?.()))} />}
      {active.length > 1 && <Button label="Cancel all" onClick={() => Promise.all(active.map((it) => it.cancel()))} />}
      <Button label="Clear finished" disabled={active.length === all.length} onClick={clearEnded} />
    </>
  );
  return (
    <Page title="Transfers" actions={actions}>
      {all.length === 0 && (
        <Empty icon={ArrowDownUp} title="No transfers">
          Uploads and downloads that you start in this tab appear here.
        </Empty>
      )}
      <ul class="rows">
        {sorted.slice(0, ROWS_MAX).map((transfer) => (
          // A transfer changes in place, so the row gets a copy in order to be redrawn.
          <Row key={transfer.key} transfer={{ ...transfer }} />
        ))}
      </ul>
      {all.length > ROWS_MAX && <p class="more muted">and {count(all.length - ROWS_MAX, "more transfer")}</p>}
    </Page>
  );
}

export function Tray(): VNode | null {
  const all = transfers.value;
  if (all.length === 0 || route.value.page === "transfers") return null;
  const sum = (items: Transfer[], part: (it: Transfer) => number): number =>
    items.reduce((total, it) => total + part(it), 0);
  const inState = (state: Transfer["state"]): Transfer[] => all.filter((it) => it.state === state);
  const active = all.filter(isActive);
  const counted = [...active, ...inState("done")];
  const [bytes, length] = [sum(counted, (it) => it.bytes), sum(counted, (it) => it.length ?? it.bytes)];
  const ended = (["done", "failed", "interrupted", "skipped", "cancelled"] as const).filter((it) => inState(it).length);
  return (
    <aside class="tray" aria-label="Transfer summary">
      <div class="grow">
        <a href={href("transfers")}>{active.length > 0 ? `${count(active.length, "transfer")} left` : "Transfers"}</a>
        {active.length > 0 && <progress aria-label="All transfers" max={length} value={bytes} />}
        {active.length > 0 && <small>{progressText(bytes, length, sum(inState("running"), speedOf))}</small>}
        <div class="badges" role="status">
          {ended.map((state) => (
            <Badge key={state} tone={STATES[state][0]}>
              {inState(state).length.toLocaleString()} {state}
            </Badge>
          ))}
        </div>
      </div>
      {active.length === 0 && <Button label="Clear finished" icon={X} look="icon" onClick={clearEnded} />}
    </aside>
  );
}
