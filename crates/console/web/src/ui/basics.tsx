// Small building blocks.
import { CircleAlert, CircleCheck, Info, type LucideIcon, TriangleAlert } from "lucide-preact";
import type { ComponentChildren, JSX, VNode } from "preact";
import { useEffect } from "preact/hooks";
import { count, visible } from "../lib/format";
import { attempt } from "./toasts";

/** Text that a user chose. */
export function Name({ text }: { text: string }): VNode {
  return <bdi class="name">{visible(text)}</bdi>;
}

const PATHS_SHOWN = 8;

/** The first few paths, and how many others there are. */
export function Paths({ paths }: { paths: string[] }): VNode {
  const shown = paths.slice(0, PATHS_SHOWN);
  return (
    <ul>
      {shown.map((path) => (
        <li key={path}>
          <Name text={path} />
        </li>
      ))}
      {paths.length > shown.length && <li>and {count(paths.length - shown.length, "other item")}</li>}
    </ul>
  );
}

interface ButtonProps {
  label: string;
  icon?: LucideIcon;
  /** Without one, the button submits its form. A failure is shown as a toast. */
  onClick?: (event: MouseEvent) => unknown;
  look?: "primary" | "danger" | "icon" | "quiet";
  disabled?: boolean;
  /** The accessible name, where the label alone is ambiguous. */
  title?: string;
  tabIndex?: number;
}

export function Button({ label, icon: Icon, onClick, look, title, ...rest }: ButtonProps): VNode {
  const name = title ?? (look === "icon" ? label : undefined);
  return (
    <button
      type={onClick ? "button" : "submit"}
      class={`button ${look ?? ""}`}
      aria-label={name}
      title={name}
      onClick={onClick && ((event) => attempt(() => onClick(event)))}
      {...rest}
    >
      {Icon && <Icon size={16} />}
      {look !== "icon" && <span>{label}</span>}
    </button>
  );
}

export type Tone = "good" | "info" | "warning" | "bad";
const ICONS = { good: CircleCheck, info: Info, warning: TriangleAlert, bad: CircleAlert };

/** A status is always an icon and a word. */
export function Badge({ tone, icon, children }: { tone: Tone; icon?: LucideIcon; children: ComponentChildren }): VNode {
  const Icon = icon ?? ICONS[tone];
  return (
    <span class={`badge ${tone}`}>
      <Icon size={14} />
      {children}
    </span>
  );
}

export function Notice({ tone, children }: { tone: Tone; children: ComponentChildren }): VNode {
  const Icon = ICONS[tone];
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <Icon size={18} />
      <div>{children}</div>
    </div>
  );
}

export function Avatar({ name }: { name: string }): VNode {
  return (
    <span class="avatar" aria-hidden="true">
      {name.slice(0, 1).toUpperCase()}
    </span>
  );
}

type FieldProps = { label: string; hint?: string } & JSX.IntrinsicElements["input"];

export function Field({ label, hint, ...input }: FieldProps): VNode {
  return (
    <div class="field">
      <label>
        <span>{label}</span>
        <input autocomplete="off" autocapitalize="none" spellcheck={false} {...input} />
      </label>
      {hint && <small>{hint}</small>}
    </div>
  );
}

interface SelectProps {
  label: string;
  options: [value: string, label: string][];
  value: string;
  onChange: (value: string) => unknown;
  hideLabel?: boolean;
}

export function Select({ label, options, value, onChange, hideLabel }: SelectProps): VNode {
  return (
    <div class="field">
      <label>
        <span class={hideLabel ? "hidden" : ""}>{label}</span>
        <select value={value} onChange={({ currentTarget }) => attempt(() => onChange(currentTarget.value))}>
          {options.map(([option, text]) => (
            <option key={option} value={option}>
              {text}
            </option>
          ))}
        </select>
      </label>
    </div>
  );
}

export function Tabs({ label, tabs }: { label: string; tabs: [label: string, href: string, boolean][] }): VNode {
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map(([text, target, isCurrent]) => (
        <a key={text} href={target} aria-current={isCurrent ? "page" : undefined}>
          {text}
        </a>
      ))}
    </nav>
  );
}

export function useTitle(title: string): void {
  useEffect(() => {
    document.title = `${title} · Coffer`;
  }, [title]);
}

export function Page(props: { title: string; actions?: ComponentChildren; children: ComponentChildren }): VNode {
  useTitle(props.title);
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard must be able to scroll it.
    <div class="page" tabIndex={0}>
      <div class="heading">
        <h1>{props.title}</h1>
        <div class="actions">{props.actions}</div>
      </div>
      {props.children}
    </div>
  );
}

/** A column's heading, or with `null` a column of actions. Columns marked `~` are hidden on narrow screens. */
export function Table({ columns, rows }: { columns: (string | null)[]; rows: ComponentChildren[][] }): VNode {
  const classes = columns.map((column) => (column === null ? "end" : column.startsWith("~") ? "wide" : ""));
  return (
    <table>
      <thead>
        <tr>
          {columns.map((column, index) => (
            <th key={column} class={classes[index]}>
              {column?.replace("~", "") ?? <span class="hidden">Actions</span>}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((cells, row) => (
          <tr key={String(row)}>
            {cells.map((cell, index) => (
              <td key={columns[index]} class={classes[index]}>
                {cell}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

export function Facts({ facts }: { facts: [string, ComponentChildren][] }): VNode {
  return (
    <dl class="facts">
      {facts
        .filter(([, value]) => value)
        .map(([term, value]) => (
          <div key={term}>
            <dt>{term}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}
