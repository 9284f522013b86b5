// Joins the pieces of a log to lines.

import type { LogEntry } from "../api/types";
import { decodeBytes, revealOutput } from "../shared/format";

export const MAX_LINES = 200;
/** The most base64 that the page keeps of a log. A multiple of 4 cuts between whole bytes. */
const MAX_DATA = 256 << 10;

export interface LogLine {
  key: string;
  timeMs: number;
  isStderr: boolean;
  text: string;
}

/** Drops the oldest output, so that an open page does not grow with the log. */
export function keepNewest(entries: LogEntry[]): LogEntry[] {
  const kept: LogEntry[] = [];
  let room = MAX_DATA;
  for (const entry of entries.toReversed()) {
    if (room <= 0) break;
    kept.push({ ...entry, data: entry.data.slice(-room) });
    room -= entry.data.length;
  }
  return kept.reverse();
}

/** A piece may end within a line or a character, which only the same stream continues. */
export function joinLines(entries: LogEntry[]): LogLine[] {
  const lines: LogLine[] = [];
  const streams = new Map<string, { decoder: TextDecoder; open?: LogLine }>();
  for (const { key, time_ms, is_stderr, data } of entries) {
    const name = `${is_stderr} ${key}`;
    const stream = streams.get(name) ?? { decoder: new TextDecoder() };
    streams.set(name, stream);
    const text = stream.decoder.decode(decodeBytes(data), { stream: true });
    for (const part of text.split(/(?<=\n)/).filter(Boolean)) {
      if (!stream.open) {
        stream.open = { key, timeMs: time_ms, isStderr: is_stderr, text: "" };
        lines.push(stream.open);
      }
      stream.open.text += part;
      if (part.endsWith("\n")) stream.open = undefined;
    }
  }
  return lines
    .slice(-MAX_LINES)
    .map((line) => ({ ...line, text: revealOutput(line.text).replace(/^␍|\n$/g, "") }));
}
