// The Groups screen.
import { ArrowLeft, FolderOpen, Plus, Users, X } from "lucide-preact";
import type { VNode } from "preact";
import { api } from "../api/client";
import { user as me } from "../api/session";
import type { GroupMember } from "../gen/coffer/v1/permissions_pb";
import { count, quoted } from "../lib/format";
import { refresh, useLoad } from "../lib/load";
import { go, href, route } from "../lib/route";
import { Avatar, Button, Field, Select, useTitle } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Form, userName } from "../ui/form";
import { Empty, Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { Person, withKeyCheck } from "./person";

const ROLES: [string, string][] = [
  ["member", "Member"],
  ["admin", "Admin"],
];

function create(): Promise<void> {
  return ask({
    title: "New group",
    body: (
      <>
        <Field
          label="Name"
          name="name"
          hint="2 to 32 lower-case letters, digits, dots, hyphens or underscores"
          required
        />
        <Field label="Invite code" name="invite" hint="Needed only if your administrator requires invites" />
      </>
    ),
    action: "Create",
    run: async (value) =>
      go(
        href(
          "groups",
          (await api.permissions.createGroup({ name: userName(value("name")), invite: value("invite").trim() })).home,
        ),
      ),
  });
}

function remove(group: string, user: string): Promise<void> {
  return ask({
    title: `Remove ${user} from ${group}?`,
    body: <p>{user} loses the access that the group gives. Copies that they have downloaded remain.</p>,
    action: "Remove",
    isDangerous: true,
    run: async () => {
      const { remainingAccess: kept } = await api.permissions.removeMember({ group, user });
      if (kept[0])
        toast({
          text: `${user} still has access to ${count(kept.length, "item")}, such as ${quoted(kept[0].path)}.`,
          isError: true,
        });
    },
  });
}

function Members({ group }: { group: string }): VNode {
  const members = useLoad(
    async (signal) => (await api.permissions.listMembers({ group }, { signal })).members,
    [group],
  );
  const isAdmin = members.data?.some((member) => member.user === me.value.name && member.admin);
  const add = (user: string, admin: boolean): Promise<unknown> =>
    withKeyCheck(user, () => api.permissions.addMember({ group, user, admin })).finally(refresh);
  const row = ({ user, admin, atGateway }: GroupMember): VNode => (
    <li key={user}>
      <Person name={user} atGateway={atGateway} />
      {isAdmin ? (
        <>
          <Select
            label={`Role of ${user}`}
            hideLabel
            options={ROLES}
            value={admin ? "admin" : "member"}
            onChange={(role) => add(user, role === "admin")}
          />
          <Button label={`Remove ${user}`} icon={X} look="icon" onClick={() => remove(group, user)} />
        </>
      ) : (
        <span class="muted">{admin ? "Admin" : "Member"}</span>
      )}
    </li>
  );
  return (
    <section class="detail">
      <div class="heading">
        <a class="button icon back" href={href("groups")} aria-label="All groups">
          <ArrowLeft size={16} />
        </a>
        <h2 class="grow">{group}</h2>
        <a class="button" href={href("files", `/${group}`)}>
          <FolderOpen size={16} />
          Open files
        </a>
      </div>
      <div class="body">
        {isAdmin && (
          <Form
            class="inline"
            onSubmit={async (value, form) => {
              const user = userName(value("user"));
              if (members.data?.some((member) => member.user === user)) throw new Error(`${user} is already a member`);
              await add(user, false);
              form.reset();
            }}
          >
            <Field label="Add a member" name="user" placeholder="User name" required />
            <Button label="Add" look="primary" />
          </Form>
        )}
        <Show loaded={members}>{(all) => <ul class="rows">{all.map(row)}</ul>}</Show>
      </div>
    </section>
  );
}

export function Groups(): VNode {
  useTitle("Groups");
  const current = route.value.path.slice(1);
  const groups = useLoad(async (signal) => (await api.permissions.listGroups({}, { signal })).groups, []);
  return (
    <div class={`split ${current ? "opened" : ""}`}>
      <section class="index">
        <div class="heading">
          <h1 class="grow">Groups</h1>
          <Button label="New group" icon={Plus} look="icon" onClick={create} />
        </div>
        <Show loaded={groups} empty={<Empty icon={Users} title="No groups yet" />}>
          {(all) =>
            all.map(({ name, admin }) => (
              <a key={name} href={href("groups", `/${name}`)} aria-current={name === current ? "page" : undefined}>
                <Avatar name={name} />
                <span class="grow">
                  {name}
                  <small>{admin ? "Admin" : "Member"}</small>
                </span>
              </a>
            ))
          }
        </Show>
      </section>
      {current ? (
        <Members key={current} group={current} />
      ) : (
        <section class="detail">
          <Empty icon={Users} title="Select or create a group">
            A group has its own files, and you can share with all its members at once.
          </Empty>
        </section>
      )}
    </div>
  );
}
