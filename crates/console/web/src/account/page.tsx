// The Account screen.
import { KeyRound, LogOut } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { api } from "../api/client";
import { isGateway, logIn, logOut, user } from "../api/session";
import type { OpenSession } from "../gen/coffer/v1/account_pb";
import { when } from "../lib/format";
import { refresh, useLoad } from "../lib/load";
import { Digits } from "../people/person";
import { Badge, Button, Field, Name, Page, Table } from "../ui/basics";
import { ask } from "../ui/dialogs";
import { Show } from "../ui/states";
import { toast } from "../ui/toasts";
import { NewPassword, newPassword } from "./login";

function changePassword(): Promise<void> {
  return ask({
    title: "Change your password",
    body: (
      <>
        <Field label="Current password" name="old" type="password" autocomplete="current-password" required />
        <NewPassword />
        <p class="muted">Your other sessions end. Your recovery code stays valid.</p>
      </>
    ),
    action: "Change password",
    run: async (value) => {
      const { session } = await api.files.changePassword({
        oldPassword: value("old"),
        newPassword: newPassword(value),
      });
      await logIn(session?.token ?? "");
      toast({ text: "Your password was changed." });
    },
  });
}

function row({ id, startedAt, expiresAt, current, address, userAgent }: OpenSession): ComponentChildren[] {
  const revoke = <Button label="Revoke" onClick={() => api.account.endSession({ id }).then(refresh)} />;
  return [
    when(startedAt),
    address,
    <Name key="program" text={userAgent} />,
    when(expiresAt),
    current ? <Badge tone="good">This session</Badge> : revoke,
  ];
}

export function Account(): VNode {
  const { name, atGateway } = user.value;
  const key = useLoad((signal) => api.permissions.getFingerprint({ user: name }, { signal }), [name]);
  const sessions = useLoad(async (signal) => (await api.account.listSessions({}, { signal })).sessions.reverse(), []);
  const actions = (
    <>
      <Button label="Change password" icon={KeyRound} onClick={changePassword} />
      <Button label="Log out" icon={LogOut} onClick={logOut} />
    </>
  );
  return (
    <Page title="Account" actions={actions}>
      <p>
        You are logged in as <strong>{name}</strong>.{" "}
        {atGateway
          ? "Your keys are in gateway custody: a gateway encrypts and decrypts for you while you are logged in there."
          : "Your keys are used only on your own computers, and no server can read your files."}{" "}
        {!isGateway.value && "The command line on this computer shares this login."}
      </p>
      <h2>Your fingerprint</h2>
      <p class="muted">
        Others compare these digits with what they see for you, to be sure that they share with you and not an impostor.
      </p>
      <Show loaded={key}>{({ fingerprint }) => <Digits fingerprint={fingerprint} />}</Show>
      <h2>Sessions</h2>
      <Show loaded={sessions}>
        {(all) => <Table columns={["Logged in", "~Address", "~Program", "~Expires", null]} rows={all.map(row)} />}
      </Show>
      <p class="muted">
        <a href="/licenses.txt">Licences of this console's libraries</a>
      </p>
    </Page>
  );
}
