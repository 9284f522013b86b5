// A page of turns as a list, newest first, below the commands that still run.

import { Fragment } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { RunningCommand, Sandbox, Turn } from "../api/types";
import { count, formatAge, formatMillis, formatTime } from "../shared/format";
import { Sentence, Status } from "../shared/parts";
import { Steps } from "../shared/Steps";
import { describeCommand, IDLE } from "./commands";
import type { HostChange } from "./hostChanges";
import { describeResult, measureMillis, type Selection } from "./turns";

/** The height of the list's head, and some of the neighbouring row. */
const MARGIN_PIXELS = 60;

interface Props extends Selection {
  sandbox: Sandbox;
  turns: Turn[];
  hostChanges: HostChange[];
}

export function TurnList({ sandbox, turns, hostChanges, chosen, onChoose }: Props) {
  const path = sandbox.state === "running" ? sandboxPath(sandbox.id, "/execs") : undefined;
  const running = useLoad<RunningCommand[]>(path, { everyMs: LIVE_MS, version: sandbox.turn });
  const list = useRef<HTMLElement>(null);
  const position = turns.findIndex(({ turn }) => turn === chosen);
  useEffect(() => {
    if (position >= 0 && list.current) revealChosen(list.current);
  }, [position]);
  const listChanges = ({ turn }: Turn) => hostChanges.filter((change) => change.turn === turn);
  const rows = foldIdleTurns(turns, (turn) => turn.turn === chosen || listChanges(turn).length > 0);
  return (
    <section class="card turns" aria-label="Turns" ref={list}>
      <div class="row head">
        <span class="number">Turn</span>
        <span>Command</span>
        <span class="number">Result</span>
      </div>
      {running.data?.map(({ key, command, started_ms }) => (
        <div key={key} class="row">
          <span />
          <code>{describeCommand(command)}</code>
          <Status tone="good">running for {formatAge(started_ms)}</Status>
        </div>
      ))}
      {rows.map(({ turn, repeats }, at) => (
        <Fragment key={turn.turn}>
          {listChanges(turn)
            .toReversed()
            .map((change) => (
              <HostChangeRow key={change.timeMs} {...change} />
            ))}
          <button
            type="button"
            class="row"
            tabIndex={turn.turn === chosen || (position < 0 && at === 0) ? 0 : -1}
            aria-pressed={turn.turn === chosen}
            onClick={() => onChoose(turn.turn)}
          >
            <span class="number muted">{turn.turn}</span>
            <code class={turn.status ? "" : "muted"}>{describeCommand(turn.command)}</code>
            {repeats > 1 ? <small>{count(repeats, "turn")}</small> : <Result turn={turn} />}
          </button>
        </Fragment>
      ))}
    </section>
  );
}

/** Lists the turns newest first. A run of a server's idle turns becomes one row. */
function foldIdleTurns(turns: Turn[], needsRow: (turn: Turn) => boolean) {
  const isPlain = (turn: Turn) => turn.command === IDLE && !turn.masked;
  const rows: { turn: Turn; repeats: number }[] = [];
  for (const turn of turns.toReversed()) {
    const last = rows.at(-1);
    if (last && isPlain(last.turn) && isPlain(turn) && !needsRow(turn)) last.repeats++;
    else rows.push({ turn, repeats: 1 });
  }
  return rows;
}

function Result({ turn }: { turn: Turn }) {
  const { tone, text } = describeResult(turn);
  return (
    <small class="result">
      {turn.masked && <b class="tag warning">masked</b>}
      {text && tone !== "good" && <b class={`tag ${tone}`}>{text}</b>}
      {text && <span class="number">{formatMillis(measureMillis(turn))}</span>}
    </small>
  );
}

function HostChangeRow({ title, text, timeMs, steps }: HostChange) {
  return (
    <div class="host-change">
      <p class="spread">
        <span>
          <b>{title}</b> <Sentence text={text} />
        </span>
        <small>{formatTime(timeMs)}</small>
      </p>
      <Steps steps={steps} />
    </div>
  );
}

/** Scrolls the list to its chosen row. `scrollIntoView` would scroll the page too. */
function revealChosen(list: HTMLElement): void {
  const row = list.querySelector<HTMLElement>("[aria-pressed=true]");
  if (!row) return;
  const highest = row.offsetTop - MARGIN_PIXELS;
  const lowest = row.offsetTop + row.offsetHeight + MARGIN_PIXELS - list.clientHeight;
  list.scrollTop = Math.min(highest, Math.max(list.scrollTop, lowest));
  if (list.contains(document.activeElement)) row.focus({ preventScroll: true });
}
