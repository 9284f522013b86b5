// The end of a sandbox's log, live.

import { useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { LogEntry, LogPage, Sandbox, Turn } from "../api/types";
import { formatTime } from "../shared/format";
import { Await, Card, Empty, Notice } from "../shared/parts";
import { linkSandbox } from "../shared/route";
import { joinLines, keepNewest, MAX_LINES } from "./logLines";

/** The log follows new lines while its reader is at most so far from its end. */
const FOLLOW_PIXELS = 20;

interface Props {
  sandbox: Sandbox;
  /** The loaded turns. Their output has links to them. */
  turns: Turn[];
}

export function Log({ sandbox, turns }: Props) {
  const log = useLoad<LogPage>(sandboxPath(sandbox.id, "/logs", { tail: MAX_LINES }), {
    everyMs: LIVE_MS,
    update: async (known, read) => {
      const news = await read(sandboxPath(sandbox.id, "/logs", { after: known.next }));
      const entries = news.entries.length
        ? keepNewest(known.entries.concat(news.entries))
        : known.entries;
      return { ...news, entries, notes: news.notes?.length ? news.notes : known.notes };
    },
  });
  return (
    <Card title="Log" aside={<small>The newest output of all commands and servers</small>}>
      <Await loaded={log}>
        {({ entries, notes }) => (
          <>
            {notes?.map((note) => (
              <Notice key={note} tone="idle" text={note} />
            ))}
            {entries.length > 0 ? (
              <LogLines sandbox={sandbox} turns={turns} entries={entries} />
            ) : (
              <Empty>No command has printed anything yet.</Empty>
            )}
          </>
        )}
      </Await>
    </Card>
  );
}

function LogLines({ sandbox, turns, entries }: Props & { entries: LogEntry[] }) {
  const lines = useMemo(() => joinLines(keepNewest(entries)), [entries]);
  const list = useRef<HTMLOListElement>(null);
  const follows = useRef(true);
  useLayoutEffect(() => {
    if (follows.current) list.current?.scrollTo(0, list.current.scrollHeight);
  });
  return (
    <ol
      class="log"
      ref={list}
      onScroll={({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
        follows.current = scrollHeight - scrollTop - clientHeight <= FOLLOW_PIXELS;
      }}
    >
      {lines.map(({ key, timeMs, isStderr, text }, at) => {
        const isFirst = key !== lines[at - 1]?.key;
        const turn = isFirst ? turns.find((turn) => turn.key === key)?.turn : undefined;
        return (
          <li key={at} class={isFirst ? "first" : ""}>
            <time>{formatTime(timeMs)}</time>
            <pre title={isStderr ? "stderr" : undefined}>{text}</pre>
            {turn && <a href={linkSandbox(sandbox.name, turn)}>turn {turn}</a>}
          </li>
        );
      })}
    </ol>
  );
}
