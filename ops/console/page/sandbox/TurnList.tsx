// A page of turns as a list, newest first, below the commands that still run.

import { useEffect, useRef } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { RunningCommand, Sandbox, Turn } from "../api/types";
import { formatAge, formatBytes, formatMicros } from "../shared/format";
import { Status, VerdictTag } from "../shared/parts";
import { describeStatus, hasFailed, type Selection, shortenCommand } from "./turns";

interface Props extends Selection {
  sandbox: Sandbox;
  turns: Turn[];
}

export function TurnList({ sandbox, turns, chosen, onChoose }: Props) {
  const path = sandbox.state === "running" ? sandboxPath(sandbox.id, "/execs") : undefined;
  const running = useLoad<RunningCommand[]>(path, { everyMs: LIVE_MS, version: sandbox.turn });
  const list = useRef<HTMLElement>(null);
  const position = turns.findIndex(({ turn }) => turn === chosen);
  useEffect(() => {
    if (position >= 0 && list.current) revealChosen(list.current);
  }, [position]);
  return (
    <section class="card turns" aria-label="Turns" ref={list}>
      <div class="row head">
        <span class="number">Turn</span>
        <span>Verdict</span>
        <span>Command</span>
        <span class="number">Sent</span>
        <span class="number">Delay</span>
      </div>
      {running.data?.map(({ key, command, started_ms }) => (
        <div key={key} class="row">
          <span />
          <Status tone="warning">running</Status>
          <code>{shortenCommand(command)}</code>
          <span />
          <span class="number muted">{formatAge(started_ms)}</span>
        </div>
      ))}
      {turns.toReversed().map((turn) => (
        <button
          type="button"
          key={turn.turn}
          class="row"
          tabIndex={turn.turn === chosen ? 0 : -1}
          aria-pressed={turn.turn === chosen}
          onClick={() => onChoose(turn.turn)}
        >
          <span class="number muted">{turn.turn}</span>
          <VerdictTag verdict={turn.verdict} />
          <code class={turn.status === null ? "muted" : ""}>
            {hasFailed(turn) && <b class="failed">{describeStatus(turn)} </b>}
            {shortenCommand(turn.command)}
          </code>
          <span class="number">
            {turn.stats.sent_bytes > 0 && formatBytes(turn.stats.sent_bytes)}
          </span>
          <span class="number muted">{formatMicros(turn.stats.exposed_us)}</span>
        </button>
      ))}
    </section>
  );
}

/** Scrolls the list to its chosen row. `scrollIntoView` would scroll the page too. */
function revealChosen(list: HTMLElement): void {
  const row = list.querySelector<HTMLElement>("[aria-pressed=true]");
  if (!row) return;
  const highest = row.offsetTop - 2 * row.offsetHeight;
  const lowest = row.offsetTop + 2 * row.offsetHeight - list.clientHeight;
  list.scrollTop = Math.max(lowest, Math.min(list.scrollTop, highest));
  if (list.contains(document.activeElement)) row.focus({ preventScroll: true });
}
