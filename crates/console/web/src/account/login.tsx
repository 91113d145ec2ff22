// Everything before a session is open: login, registration and recovery.
import type { ComponentChildren, VNode } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { api } from "../api/client";
import { isGateway, logIn, type Session, start, user } from "../api/session";
import type { SessionToken } from "../gen/coffer/v1/files_pb";
import { Button, Field, Notice, useTitle } from "../ui/basics";
import { Form, userName, type Values } from "../ui/form";
import { Custody } from "./custody";

type Step =
  | { is: "name" | "terms" | "register" }
  | { is: "password" | "recover" | "local"; name: string }
  | { is: "code"; name: string; code: string; session?: SessionToken };

function Card({ title, children }: { title: string; children: ComponentChildren }): VNode {
  const card = useRef<HTMLDivElement>(null);
  useTitle(title);
  useLayoutEffect(() => card.current?.querySelector<HTMLElement>("input:not([hidden]), .primary")?.focus(), [title]);
  return (
    <main class="entry">
      <div ref={card} class="card">
        <div class="brand">
          <img src="/icon.svg" alt="" width={28} height={28} />
          Coffer
        </div>
        <h1>{title}</h1>
        {children}
      </div>
    </main>
  );
}

export function NewPassword(): VNode {
  return (
    <>
      <Field
        label="New password"
        name="new"
        type="password"
        autocomplete="new-password"
        hint="Use four or more random words, or a password manager."
        required
      />
      <Field label="Repeat the password" name="repeat" type="password" autocomplete="new-password" required />
    </>
  );
}

export function newPassword(value: Values): string {
  if (value("new") !== value("repeat")) throw new Error("The two passwords differ");
  return value("new");
}

/** docs/console.md has the same text. */
function Terms(): VNode {
  return (
    <ul class="terms">
      <li>
        <strong>If you lose your password,</strong> your recovery code sets a new one.
      </li>
      <li>
        <strong>If you lose both,</strong> your files are lost. No administrator can decrypt them.
      </li>
      <li>
        <strong>If you lose this computer,</strong> nothing is lost. Log in elsewhere and revoke its session.
      </li>
      {isGateway.value && (
        <li>
          <strong>If this gateway is compromised,</strong> the attacker can read your files. To prevent that, register
          with <code>coffer console</code> instead.
        </li>
      )}
    </ul>
  );
}

function RecoveryCode({ code, done }: { code: string; done: () => unknown }): VNode {
  const [isHidden, setHidden] = useState(false);
  useEffect(() => {
    const warn = (event: Event): void => event.preventDefault();
    addEventListener("beforeunload", warn);
    return () => removeEventListener("beforeunload", warn);
  }, []);
  if (!isHidden) {
    return (
      <Card title="Write down your recovery code">
        <code class="digits">{code}</code>
        <p>
          It is the only way back in if you forget your password, and it is shown only now. Keep it away from this
          computer.
        </p>
        <Button label="I have written it down" look="primary" onClick={() => setHidden(true)} />
      </Card>
    );
  }
  const plain = (text: string): string => text.replace(/[\s-]/g, "").toUpperCase();
  const confirm = (value: Values): unknown => {
    if (plain(value("code")) !== plain(code)) throw new Error("This is not the code. Check what you have written down");
    return done();
  };
  return (
    <Card title="Confirm your recovery code">
      <Form
        onSubmit={confirm}
        footer={
          <>
            <Button label="Show it again" look="quiet" onClick={() => setHidden(false)} />
            <Button label="Continue" look="primary" />
          </>
        }
      >
        <Field label="Recovery code" name="code" required />
      </Form>
    </Card>
  );
}

export function Login({ hasExpired }: { hasExpired: boolean }): VNode {
  const [step, setStep] = useState<Step>(hasExpired ? { is: "password", name: user.value.name } : { is: "name" });
  const back = <Button label="Back" look="quiet" onClick={() => setStep({ is: "name" })} />;
  const card = (title: string, body: ComponentChildren): VNode => (
    <Card key={step.is} title={title}>
      <Custody />
      {body}
    </Card>
  );
  switch (step.is) {
    case "name": {
      // A gateway must not get the password of a user whose keys are in local custody.
      const next = async (value: Values): Promise<void> => {
        const name = userName(value("name"));
        setStep({ is: (await api.account.getLoginOptions({ name })).needsLocalConsole ? "local" : "password", name });
      };
      return card(
        "Log in",
        <Form
          onSubmit={next}
          footer={
            <>
              <Button label="Create an account" look="quiet" onClick={() => setStep({ is: "terms" })} />
              <Button label="Continue" look="primary" />
            </>
          }
        >
          <Field label="User name" name="name" autocomplete="username" required />
        </Form>,
      );
    }
    case "password": {
      const submit = async (value: Values): Promise<void> =>
        logIn((await api.files.login({ name: step.name, password: value("password") })).session?.token ?? "");
      return card(
        `Log in as ${step.name}`,
        <Form
          onSubmit={submit}
          footer={
            <>
              {back}
              <Button label="Log in" look="primary" />
            </>
          }
        >
          {hasExpired && <Notice tone="info">Your session has ended. Log in to continue.</Notice>}
          <input hidden autocomplete="username" value={step.name} />
          <Field label="Password" name="password" type="password" autocomplete="current-password" required />
          <button type="button" class="link" onClick={() => setStep({ ...step, is: "recover" })}>
            Forgot your password?
          </button>
        </Form>,
      );
    }
    case "local":
      return card(
        "Use the console on your computer",
        <>
          <p>
            The account {step.name} is end-to-end encrypted. Never enter its password on a page that a gateway serves.
            Run this instead:
          </p>
          <code class="digits">coffer console</code>
          {back}
        </>,
      );
    case "terms":
      return card(
        "What you can lose",
        <>
          <Terms />
          <div class="buttons">
            {back}
            <Button label="I understand" look="primary" onClick={() => setStep({ is: "register" })} />
          </div>
        </>,
      );
    case "register": {
      const submit = async (value: Values): Promise<void> => {
        const name = userName(value("name"));
        const { recoveryCode, session } = await api.files.register({
          name,
          password: newPassword(value),
          invite: value("invite").trim(),
        });
        setStep({ is: "code", name, code: recoveryCode, session });
      };
      return card(
        "Create an account",
        <Form
          onSubmit={submit}
          footer={
            <>
              {back}
              <Button label="Create account" look="primary" />
            </>
          }
        >
          <Field
            label="User name"
            name="name"
            autocomplete="username"
            hint="2 to 32 lower-case letters, digits, dots, hyphens or underscores"
            required
          />
          <NewPassword />
          <Field label="Invite code" name="invite" hint="Needed only if your administrator requires invites" />
        </Form>,
      );
    }
    case "recover": {
      const submit = async (value: Values): Promise<void> => {
        const { recoveryCode, session } = await api.account.recover({
          name: step.name,
          recoveryCode: value("code").trim(),
          newPassword: newPassword(value),
        });
        setStep({ is: "code", name: step.name, code: recoveryCode, session });
      };
      return card(
        `Recover ${step.name}`,
        <Form
          onSubmit={submit}
          footer={
            <>
              {back}
              <Button label="Set password" look="primary" />
            </>
          }
        >
          <Field label="Recovery code" name="code" hint="You get a new code, and all your sessions end." required />
          <NewPassword />
        </Form>,
      );
    }
    case "code":
      return (
        <RecoveryCode
          code={step.code}
          done={() => (step.session ? logIn(step.session.token) : setStep({ is: "password", name: step.name }))}
        />
      );
  }
}

export function Unavailable({ session }: { session: Session & { state: "locked" | "unreachable" } }): VNode {
  if (session.state === "unreachable") {
    return (
      <Card title="Coffer is not available">
        <Notice tone="bad">{session.message}</Notice>
        <Button label="Try again" look="primary" onClick={start} />
      </Card>
    );
  }
  return (
    <Card title="Open the console from your terminal">
      {session.message && <Notice tone="bad">{session.message}</Notice>}
      <p>
        For your protection, this page needs a new link. Press Enter in the terminal that runs{" "}
        <code>coffer console</code> or <code>coffer dev</code>, and open the link that it prints.
      </p>
    </Card>
  );
}
