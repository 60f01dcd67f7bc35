// Formats numbers, sizes and times for display.

const SPACE = "\u00a0";

/** Formats a number with thousands separators. A fraction below 10 gets one decimal. */
export function count(value) {
  if (value === null || value === undefined || Number.isNaN(value)) return "–";
  const digits = value !== 0 && Math.abs(value) < 10 && !Number.isInteger(value) ? 1 : 0;
  return value.toLocaleString("en", { maximumFractionDigits: digits });
}

function scaled(value, units, step) {
  let at = 0;
  while (value >= step * 0.9995 && at < units.length - 1) {
    value /= step;
    at += 1;
  }
  const digits = at === 0 || value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return [value.toLocaleString("en", { maximumFractionDigits: digits }), units[at]];
}

export const bytes = (value) =>
  value === null || value === undefined ? "–" : scaled(value, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"], 1024).join(SPACE);

/** Formats a latency in microseconds. 0 means that there was no measurement. */
export function latency(micros) {
  return micros ? scaled(micros, ["µs", "ms", "s"], 1000).join(SPACE) : "–";
}

export const perSecond = (value) => (value === null || value === undefined ? "–" : `${count(value)}/s`);

/** @type {[millis: number, unit: string][]} */
const STEPS = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"]];

/** Formats a duration in milliseconds with its two largest units. */
export function span(millis) {
  if (millis === null || millis === undefined) return "–";
  const at = STEPS.findIndex(([size]) => millis >= size);
  if (at < 0) return `${Math.round(millis)}${SPACE}ms`;
  const [size, unit] = STEPS[at];
  const whole = Math.floor(millis / size);
  const rest = at + 1 < STEPS.length && whole < 10 ? Math.floor((millis % size) / STEPS[at + 1][0]) : 0;
  return `${whole}${SPACE}${unit}${rest ? ` ${rest}${SPACE}${STEPS[at + 1][1]}` : ""}`;
}

export const ago = (millis) => (millis === null || millis === undefined ? "never" : millis < 1000 ? "now" : `${span(millis)} ago`);

export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;

/** "a", "a and b", "a, b and c". */
export function listed(words) {
  return words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;
}

export const clock = (date) => date.toLocaleTimeString("en-GB");

/** Formats milliseconds since 1970, or an RFC 3339 time, as `2026-12-21 14:03:00` in UTC. */
export function timestamp(time) {
  const date = new Date(time);
  return Number.isNaN(date.getTime()) ? "–" : date.toISOString().slice(0, 19).replace("T", " ");
}
