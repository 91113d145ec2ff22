// Modal dialogs. The native element traps the focus, closes on Escape and gives the focus back.
import { signal } from "@preact/signals";
import type { ComponentChildren, VNode } from "preact";
import { useId, useLayoutEffect, useRef } from "preact/hooks";
import { refresh } from "../lib/load";
import { Button } from "./basics";
import { Form, type Values } from "./form";

interface ModalProps {
  title: ComponentChildren;
  onClose: () => void;
  class?: string;
  children: ComponentChildren;
}

export function Modal({ title, onClose, children, class: look }: ModalProps): VNode {
  const dialog = useRef<HTMLDialogElement>(null);
  const id = useId();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current?.showModal();
    return () => queueMicrotask(() => opener instanceof HTMLElement && opener.focus());
  }, []);
  return (
    <dialog ref={dialog} class={look} aria-labelledby={id} onClose={onClose}>
      <h2 id={id}>{title}</h2>
      {children}
    </dialog>
  );
}

const open = signal<VNode[]>([]);
let lastKey = 0;

/** Shows a dialog. Resolves to what it was closed with; `undefined` after Escape. */
export function showDialog<T>(
  title: string,
  body: (close: (result?: T) => void) => ComponentChildren,
  look?: string,
): Promise<T | undefined> {
  return new Promise((resolve) => {
    const close = (result?: T): void => {
      open.value = open.value.filter((it) => it !== modal);
      resolve(result);
    };
    const modal = (
      <Modal key={++lastKey} title={title} class={look} onClose={() => close()}>
        {body(close)}
      </Modal>
    );
    open.value = [...open.value, modal];
  });
}

interface Question {
  title: string;
  body: ComponentChildren;
  /** The label of the button that confirms. */
  action: string;
  isDangerous?: boolean;
  /** If it fails, the dialog shows why and stays open. */
  run: (value: Values) => unknown;
}

/** Asks for a confirmation or some fields, runs the action and reloads the screen. */
export async function ask({ title, body, action, isDangerous, run }: Question): Promise<void> {
  await showDialog(title, (close) => (
    <Form
      onSubmit={async (value) => {
        await run(value);
        close();
        refresh();
      }}
      footer={
        <>
          <Button label="Cancel" onClick={() => close()} />
          <Button label={action} look={isDangerous ? "danger" : "primary"} />
        </>
      }
    >
      {body}
    </Form>
  ));
}

export function Dialogs(): VNode {
  return <>{open.value}</>;
}
