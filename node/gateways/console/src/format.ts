// Times, sizes and numbers as text. Times are in milliseconds, and moments in milliseconds since the Unix epoch.

import { invalid } from "./api/errors";

export const DAY = 86_400_000;

export function size(bytes: number | null | undefined) {
  if (bytes === null || bytes === undefined) return "unknown";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${unit === 0 || bytes >= 100 ? Math.round(bytes) : bytes.toFixed(1)} ${units[unit]}`;
}

/** The bytes of a size such as `10 GiB`. As in commands, `GB` is a power of 1000. Throws for other text. */
export function parseSize(text: string) {
  const [, number, prefix = "", unit] = /^\s*(\d+(?:\.\d+)?)\s*(?:([kmgtpe])(ib|i|b)?|b)?\s*$/i.exec(text) ?? [];
  if (!number) throw invalid(`${text} is not a size.`, "Write a number and a unit, such as 20 GiB.");
  const base = unit?.toLowerCase() === "b" ? 1000 : 1024;
  return Math.round(Number(number) * base ** " kmgtpe".indexOf(prefix.toLowerCase() || " "));
}

/** What `parseSize` takes, without rounding, so that saving a form changes nothing. */
export const exactSize = (bytes: number) => (parseSize(size(bytes)) === bytes ? size(bytes) : `${bytes} B`);

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
export const count = (value: number) => WHOLE.format(value);
export const counted = (value: number, one: string, many = one + "s") => `${count(value)} ${value === 1 ? one : many}`;
export const sum = (values: number[]) => values.reduce((sum, value) => sum + value, 0);

export function span(ms: number | null | undefined) {
  if (ms === null || ms === undefined) return "an unknown time";
  const seconds = ms / 1000;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 90) return `${Math.round(seconds)} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 90) return `${minutes} min`;
  const hours = Math.round(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

const UNITS: Record<string, number> = { d: DAY, h: 3_600_000, m: 60_000, s: 1000 };

/** `text` is a number and a unit, such as `7d`. */
export const parseSpan = (text: string) => parseInt(text) * UNITS[text.slice(-1)];

/** What `parseSpan` takes. */
export function exactSpan(ms: number) {
  const unit = Object.keys(UNITS).find((unit) => ms % UNITS[unit] === 0) ?? "s";
  return `${Math.ceil(ms / UNITS[unit])}${unit}`;
}

const form = (options: Intl.DateTimeFormatOptions): ((at: number) => string) =>
  new Intl.DateTimeFormat("en-GB", options).format;
export const day = form({ day: "numeric", month: "short" });
export const fullDay = form({ dateStyle: "medium" });
export const minute = form({ timeStyle: "short" });
const second = form({ timeStyle: "medium" });
const isToday = (at: number) => new Date(at).toDateString() === new Date().toDateString();

/** A time of day, with the date if it is not today. */
export const clock = (at: number) => (isToday(at) ? second(at) : `${day(at)} ${second(at)}`);

/** A date and time without seconds. */
export function date(at: number) {
  if (Number.isNaN(new Date(at).getTime())) return "unknown";
  if (isToday(at)) return `today ${minute(at)}`;
  return new Date(at).getFullYear() === new Date().getFullYear() ? `${day(at)} ${minute(at)}` : fullDay(at);
}

export const list = (names: string[]) => new Intl.ListFormat("en", { type: "conjunction" }).format(names);
export const capitalised = (text: string) => text.slice(0, 1).toUpperCase() + text.slice(1);
/** The words of a field that takes several. */
export const words = (text: string): string[] => text.match(/[^\s,]+/g) ?? [];
