// A form that shows its own failure and cannot be submitted twice.
import type { ComponentChildren, VNode } from "preact";
import { useState } from "preact/hooks";
import { messageOf } from "../api/errors";
import { Notice } from "./basics";

/** Gives the value of a named field, or of the button that was pressed. */
export type Values = (name: string) => string;

interface FormProps {
  onSubmit: (value: Values, form: HTMLFormElement) => unknown;
  class?: string;
  children: ComponentChildren;
  /** Buttons, below the error. */
  footer?: ComponentChildren;
}

export function Form({ onSubmit, children, footer, class: look = "" }: FormProps): VNode {
  const [state, setState] = useState({ isBusy: false, error: "" });
  const submit = async (form: HTMLFormElement, submitter: HTMLElement | null): Promise<void> => {
    if (state.isBusy) return;
    const values = new FormData(form, submitter);
    setState({ isBusy: true, error: "" });
    try {
      await onSubmit((name) => String(values.get(name) ?? ""), form);
      setState({ isBusy: false, error: "" });
    } catch (error) {
      setState({ isBusy: false, error: messageOf(error) });
    }
  };
  return (
    <form
      class={`form ${look}`}
      aria-busy={state.isBusy}
      onSubmit={(event) => {
        event.preventDefault();
        void submit(event.currentTarget, event.submitter);
      }}
    >
      {children}
      {state.error && <Notice tone="bad">{state.error}</Notice>}
      {footer && <div class="buttons">{footer}</div>}
    </form>
  );
}

/** A user or group name as people type it. */
export function userName(typed: string): string {
  return typed.trim().toLowerCase();
}
