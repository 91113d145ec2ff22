// Who has access to an item.
import { timestampFromDate } from "@bufbuild/protobuf/wkt";
import { X } from "lucide-preact";
import type { VNode } from "preact";
import { useState } from "preact/hooks";
import { api } from "../api/client";
import { type AccessGrant, AccessRole } from "../gen/coffer/v1/permissions_pb";
import { localInput, ms, quoted, when } from "../lib/format";
import { refresh, useLoad } from "../lib/load";
import { homeOf, nameOf, parentOf } from "../lib/paths";
import { href } from "../lib/route";
import { Person, withKeyCheck } from "../people/person";
import { Button, Field, Name, Notice, Select } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Form, userName, type Values } from "../ui/form";
import { Show } from "../ui/states";
import { attempt, toast } from "../ui/toasts";
import { askAbout } from "./effects";

const ROLES: [string, string][] = [
  [String(AccessRole.READER), "Can view"],
  [String(AccessRole.WRITER), "Can edit"],
  [String(AccessRole.ADMIN), "Can manage"],
];

export function roleText(role: AccessRole): string {
  return ROLES.find(([value]) => value === String(role))?.[1] ?? "";
}

function revoke(path: string, user: string): Promise<void> {
  return ask({
    title: `Revoke access for ${user}?`,
    body: (
      <p>
        {user} can no longer open {quoted(nameOf(path))} through this share. Copies that they have downloaded remain.
      </p>
    ),
    action: "Revoke",
    isDangerous: true,
    run: async () => {
      const { access } = await api.permissions.unshare({ path, user });
      const inherited = access.find((grant) => grant.user === user);
      if (inherited) toast({ text: `${user} still has access through ${quoted(inherited.through)}.`, isError: true });
    },
  });
}

/** Asks first, and names those who inherit access from the folder above but have less or none here. */
async function liftRestriction(path: string, current: AccessGrant[]): Promise<void> {
  const { access: inherited } = await api.permissions.getAccess({ path: parentOf(path) });
  const end = ({ until }: AccessGrant): number => (until ? ms(until) : Infinity);
  const isNew = (grant: AccessGrant): boolean =>
    !current.some((it) => it.user === grant.user && it.role >= grant.role && end(it) >= end(grant));
  const gained = [...new Set(inherited.filter(isNew).map((grant) => grant.user))];
  const question = {
    title: `Stop restricting ${quoted(nameOf(path))}?`,
    effects: { access: [{ path, gained, lost: [] }] },
    body: <p>It will inherit access from the folders above, including access that is granted later.</p>,
    actions: ["Stop restricting"],
  };
  if (await askAbout(question)) await api.permissions.restrict({ path, restricted: false });
}

function Grant({ path, grant, canShare }: { path: string; grant: AccessGrant; canShare: boolean }): VNode {
  const { user, role, until, through, owner } = grant;
  const setRole = (value: string): Promise<unknown> =>
    api.permissions.share({ path, user, role: Number(value), keep: true }).finally(refresh);
  return (
    <li>
      <Person name={user} isGroup={grant.group} atGateway={grant.atGateway}>
        {through && (
          <small>
            via{" "}
            <a href={href("files", through, { item: through, tab: "sharing" })}>
              <Name text={through} />
            </a>
          </small>
        )}
        {until && <small>until {when(until)}</small>}
      </Person>
      {canShare && !owner && !through ? (
        <>
          <Select label={`Role of ${user}`} hideLabel options={ROLES} value={String(role)} onChange={setRole} />
          <Button label={`Revoke access for ${user}`} icon={X} look="icon" onClick={() => revoke(path, user)} />
        </>
      ) : (
        <span class="muted">{owner ? "Owner" : roleText(role)}</span>
      )}
    </li>
  );
}

function Invite({ path }: { path: string }): VNode {
  const [role, setRole] = useState(String(AccessRole.READER));
  const share = async (value: Values, form: HTMLFormElement): Promise<void> => {
    const user = userName(value("user"));
    if (user === homeOf(path)) throw new Error(`This item already belongs to ${user}`);
    const until = value("until") ? timestampFromDate(new Date(`${value("until")}T23:59:59`)) : undefined;
    const { pathClashes } = await withKeyCheck(user, () =>
      api.permissions.share({ path, user, role: Number(role), until, keep: true }),
    );
    for (const input of form.querySelectorAll("input")) input.value = "";
    refresh();
    if (!pathClashes[0]) return;
    toast({
      text: `${user} cannot open this until you share ${quoted(pathClashes[0])} again, which had the same path.`,
      isError: true,
    });
  };
  return (
    <Form class="invite" onSubmit={share}>
      <Field label="User or group" name="user" required />
      <Select label="Role" options={ROLES} value={role} onChange={setRole} />
      <Field label="Until (optional)" name="until" type="date" min={localInput(Date.now()).slice(0, 10)} />
      <Button label="Share" look="primary" />
    </Form>
  );
}

export function Sharing({ path }: { path: string }): VNode {
  const loaded = useLoad(
    (signal) =>
      Promise.all([
        api.permissions.getAccess({ path }, { signal }),
        api.files.stat({ path, withAccess: true }, { signal }),
      ]),
    [path],
  );
  const isHome = parentOf(path) === "/";
  return (
    <Show loaded={loaded}>
      {([{ access }, stat]) => {
        const canShare = stat.canShare && !isHome;
        const restrict = (): Promise<unknown> =>
          (stat.restricted
            ? liftRestriction(path, access)
            : api.permissions.restrict({ path, restricted: true })
          ).finally(refresh);
        return (
          <>
            {canShare && <Invite path={path} />}
            {isHome && <Notice tone="info">A home cannot be shared. Share a folder in it, or use a group.</Notice>}
            <h3>People with access</h3>
            <ul class="rows">
              {access.map((grant) => (
                <Grant key={`${grant.user}${grant.through}`} path={path} grant={grant} canShare={canShare} />
              ))}
            </ul>
            {canShare && (
              <label class="check">
                <input type="checkbox" checked={stat.restricted} onChange={() => attempt(restrict)} />
                <span>
                  Restrict<small>Do not inherit access from the folders above.</small>
                </span>
              </label>
            )}
          </>
        );
      }}
    </Show>
  );
}
