// Numbers, times and names as text.
import { type Timestamp, timestampMs } from "@bufbuild/protobuf/wkt";

type Time = Timestamp | number | bigint | undefined;

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const formats = {
  time: new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" }),
  exact: new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" }),
  day: new Intl.DateTimeFormat(undefined, { dateStyle: "medium" }),
  clock: new Intl.DateTimeFormat(undefined, { timeStyle: "medium" }),
};

export function size(bytes: number | bigint): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(Number(bytes), 1)) / 10), UNITS.length - 1);
  const value = Number(bytes) / 1024 ** power;
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${UNITS[power]}`;
}

export function count(value: number | bigint, noun: string): string {
  return `${value.toLocaleString()} ${noun}${Number(value) === 1 ? "" : "s"}`;
}

export function ms(time: Time): number {
  return typeof time === "object" ? timestampMs(time) : Number(time ?? 0);
}

export function when(time: Time, format: keyof typeof formats = "time"): string {
  const date = new Date(ms(time));
  return ms(time) === 0 || Number.isNaN(date.getTime()) ? "" : formats[format].format(date);
}

export function duration(seconds: number): string {
  if (seconds < 90) return `${Math.ceil(seconds)} s`;
  return seconds < 5400 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** The value of an `<input type="datetime-local">`. */
export function localInput(time: number): string {
  return new Date(time - new Date(time).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Shows the control and direction characters that could disguise a name, as `\u{202e}`. */
export function visible(text: string): string {
  const hidden = /[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]/gu;
  return text.replace(hidden, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);
}

/** A name inside a sentence, isolated so that its direction cannot reorder the rest. */
export function quoted(name: string): string {
  return `“\u2068${visible(name)}\u2069”`;
}
