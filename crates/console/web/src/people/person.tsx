// Users, and the fingerprints of their keys.
import { Server, Users } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { api } from "../api/client";
import { reasonOf } from "../api/errors";
import { user } from "../api/session";
import { useLoad } from "../lib/load";
import { Avatar, Badge, Button, Field, Notice } from "../ui/basics";
import { showDialog } from "../ui/dialogs";
import { Form } from "../ui/form";
import { Show } from "../ui/states";

export function Digits({ fingerprint }: { fingerprint: string }): VNode {
  return <code class="digits">{fingerprint.match(/.{4}/g)?.join(" ")}</code>;
}

function Fingerprint({ name, close }: { name: string; close: (isAccepted?: boolean) => void }): VNode {
  const keys = useLoad((signal) => api.permissions.getFingerprint({ user: name }, { signal }), [name]);
  const hasChanged = Boolean(keys.data?.trustedFingerprint);
  return (
    <Form
      onSubmit={async (value) => {
        await api.permissions.acceptKey({ user: name, fingerprint: value("fingerprint") });
        close(true);
      }}
      footer={
        <>
          <Button label="Close" onClick={() => close()} />
          {hasChanged && <Button label="Trust the new key" look="danger" />}
        </>
      }
    >
      <Show loaded={keys}>
        {({ fingerprint }) =>
          hasChanged ? (
            <>
              <Notice tone="bad">The key of {name} has changed. Someone may be impersonating them.</Notice>
              <p>Ask {name}, in person or by phone, for the fingerprint on their Account screen.</p>
              <Field label="The fingerprint that they gave you" name="fingerprint" required />
            </>
          ) : (
            <>
              <Digits fingerprint={fingerprint} />
              <p class="muted">
                If {name} sees the same digits on their Account screen, nobody is impersonating them. Compare in person
                or by phone.
              </p>
            </>
          )
        }
      </Show>
    </Form>
  );
}

/** Resolves to true if the user has accepted a changed key. */
export function showFingerprint(name: string): Promise<boolean | undefined> {
  return showDialog<boolean>(`Fingerprint of ${name}`, (close) => <Fingerprint name={name} close={close} />);
}

/** Runs a call that encrypts to a user. If that user's key has changed, asks about it and tries once more. */
export async function withKeyCheck<T>(name: string, call: () => Promise<T>): Promise<T> {
  try {
    return await call();
  } catch (error) {
    if (reasonOf(error) === "KEY_CHANGED" && (await showFingerprint(name))) return call();
    throw error;
  }
}

interface PersonProps {
  name: string;
  isGroup?: boolean;
  atGateway?: boolean;
  children?: ComponentChildren;
}

export function Person({ name, isGroup, atGateway, children }: PersonProps): VNode {
  const isUser = !isGroup && /^[a-z0-9._-]+$/.test(name);
  return (
    <div class="person grow">
      {isUser ? (
        <Avatar name={name} />
      ) : (
        <span class="avatar">
          <Users size={16} role="img" aria-label="Group" />
        </span>
      )}
      <div>
        {isUser ? (
          <button type="button" class="plain" title="Show fingerprint" onClick={() => showFingerprint(name)}>
            {name}
          </button>
        ) : (
          <strong>{name}</strong>
        )}
        {name === user.value.name && <span class="muted"> (you)</span>}
        {children}
        {atGateway && (
          <small title="Gateways can read what this account reads">
            <Badge tone="warning" icon={Server}>
              Gateway custody
            </Badge>
          </small>
        )}
      </div>
    </div>
  );
}
