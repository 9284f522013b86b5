// Numbers, times and untrusted text as people read them.

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
/** The sequences that set a terminal's colours, modes and title, or clear a line. */
const STYLING = /␛\[[0-9;?]*[mhlK]|␛\][012];[^␇␛\n]*␇/g;
export const TIME_UNITS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };

function round(value: number): string {
  return value.toFixed(value < 100 ? 1 : 0);
}

export function formatBytes(bytes: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), BYTE_UNITS.length - 1);
  return `${power ? round(bytes / 1024 ** power) : bytes} ${BYTE_UNITS[power]}`;
}

export function formatMillis(ms: number): string {
  if (ms < 1000) return `${Number.isInteger(ms) ? ms : round(ms)} ms`;
  return ms < 120_000 ? `${round(ms / 1000)} s` : `${Math.round(ms / TIME_UNITS.m)} min`;
}

export function formatMicros(us: number): string {
  return formatMillis(us / 1000);
}

/** Writes a time span exactly, in the largest unit that divides it. */
export function formatSpan(ms: number): string {
  const [unit, size] = Object.entries(TIME_UNITS).find(([, size]) => ms % size === 0) ?? ["ms", 1];
  return `${ms / size}${unit}`;
}

export function formatAge(sinceMs: number): string {
  const ms = Math.max(Date.now() - sinceMs, 0);
  const [unit, size] = Object.entries(TIME_UNITS).find(([, size]) => ms >= size) ?? ["ms", 1];
  return unit === "ms" ? "0s" : `${Math.floor(ms / size)}${unit}`;
}

/** Writes the time of day, and the date unless it is today. */
export function formatTime(ms: number): string {
  const time = new Date(ms);
  const clock = time.toLocaleTimeString("en-GB");
  if (time.toDateString() === new Date().toDateString()) return clock;
  return `${time.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} ${clock}`;
}

export function formatNumber(value: number): string {
  return value.toLocaleString("en-US");
}

export function count(value: number, one: string, many = `${one}s`): string {
  return `${formatNumber(value)} ${value === 1 ? one : many}`;
}

export function percent(part: number, whole: number): string {
  return `${whole > 0 ? (100 * part) / whole : 0}%`;
}

/** Replaces control characters, and those that turn the direction of text, with visible marks. */
export function reveal(text: string): string {
  return text.replace(/[^\P{Cc}\n\t]|\p{Bidi_Control}/gu, (character) => {
    const code = character.charCodeAt(0);
    if (code < 0x20) return String.fromCharCode(0x2400 + code);
    return `\\u${code.toString(16).padStart(4, "0")}`;
  });
}

/** Like `reveal`, for the output of a program, which may be meant for a terminal. */
export function revealOutput(text: string): string {
  return reveal(text.replaceAll("\r\n", "\n")).replace(STYLING, "");
}

export function decodeBytes(base64: string): Uint8Array {
  return Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0));
}
