// A page of turns as a chart: how long each command ran, how it ended, and each change of host.

import { Fragment } from "preact";
import { useRef } from "preact/hooks";
import type { Turn } from "../api/types";
import { formatMillis, formatNumber, formatTime, percent, reveal } from "../shared/format";
import { useKeys } from "../shared/keys";
import { Card } from "../shared/parts";
import { adjust } from "../shared/route";
import { describeCommand } from "./commands";
import type { HostChange } from "./hostChanges";
import {
  describeResult,
  measureMillis,
  NEWEST,
  PAGE_SIZE,
  type Selection,
  showWholeWork,
} from "./turns";

interface Props extends Selection {
  turns: Turn[];
  hostChanges: HostChange[];
  newest: number;
  follows: boolean;
}

/** Times span many powers of ten. Their bars are logarithmic, from about this time on. */
const SHORT_MS = 10;
const LABELS_EVERY = 5;
const LEGEND = {
  good: "succeeded",
  critical: "failed",
  masked: "masked",
  idle: "no result",
  moved: "failover or move",
  wrote: "changed files",
};

export function TimeLine(props: Props) {
  const { turns, hostChanges, chosen = 0, base = chosen, onChoose } = props;
  const measure = (turn: Turn) => (turn.status ? measureMillis(turn) : 0);
  const longest = Math.max(0, ...turns.map(measure));
  const scale = (ms: number) => Math.log1p(ms / SHORT_MS);
  const isCompared = (turn: number) =>
    chosen > 0 && turn > Math.min(base, chosen) && turn <= Math.max(base, chosen);
  return (
    <Card title="Time line" aside={<Tools {...props} />}>
      <div class="time-line">
        <div class="axis">
          <b>{formatMillis(longest)}</b> run time, log scale
        </div>
        <div class="bars">
          {turns.map((turn) => (
            <Fragment key={turn.turn}>
              <button
                type="button"
                tabIndex={-1}
                class={isCompared(turn.turn) ? "compared" : ""}
                aria-pressed={turn.turn === chosen}
                title={summarize(turn)}
                onClick={(event) =>
                  event.shiftKey ? adjust({ from: turn.turn, tab: "" }) : onChoose(turn.turn)
                }
              >
                <i
                  class={turn.masked ? "masked" : describeResult(turn).tone}
                  style={{ height: percent(scale(measure(turn)), scale(longest)) }}
                />
                <span class={turn.evidence.paths_total > 0 ? "wrote" : ""} />
                <span class={turn.turn % LABELS_EVERY ? "tick minor" : "tick"}>{turn.turn}</span>
              </button>
              {hostChanges
                .filter((change) => change.turn === turn.turn)
                .map(({ title, text, timeMs }) => (
                  <span key={timeMs} class="flag" title={reveal(`${title} ${text}`)}>
                    {title}
                  </span>
                ))}
            </Fragment>
          ))}
        </div>
      </div>
    </Card>
  );
}

function summarize(turn: Turn): string {
  const facts = [
    `Turn ${turn.turn} at ${formatTime(turn.ended_ms)}`,
    describeResult(turn).text,
    turn.masked && "masked",
  ];
  return `${facts.filter(Boolean).join(", ")}\n${describeCommand(turn.command)}`;
}

function Tools({ newest, follows, chosen: own, onChoose }: Props) {
  const chosen = own ?? newest;
  const field = useRef<HTMLInputElement>(null);
  useKeys({ "/": () => field.current?.select() });
  const go = (event: Event) => {
    event.preventDefault();
    if (!field.current?.value) return;
    onChoose(field.current.valueAsNumber);
    field.current.value = "";
    field.current.blur();
  };
  return (
    <>
      <ul class="legend" aria-label="Legend">
        {Object.entries(LEGEND).map(([mark, meaning]) => (
          <li key={mark}>
            <i class={mark} />
            {meaning}
          </li>
        ))}
      </ul>
      {newest > PAGE_SIZE && (
        <>
          <button
            type="button"
            disabled={chosen === 1}
            onClick={() => onChoose(chosen - PAGE_SIZE)}
          >
            Older
          </button>
          <button
            type="button"
            disabled={chosen === newest}
            onClick={() => onChoose(chosen + PAGE_SIZE)}
          >
            Newer
          </button>
        </>
      )}
      <form onSubmit={go}>
        <input
          ref={field}
          type="number"
          min={1}
          aria-label="Go to turn"
          placeholder={`Turn 1–${formatNumber(newest)}`}
        />
      </form>
      <button type="button" aria-pressed={own === undefined} onClick={showWholeWork}>
        Whole work
      </button>
      <button
        type="button"
        aria-pressed={follows}
        onClick={() => adjust({ turn: follows ? chosen : NEWEST })}
      >
        Follow newest
      </button>
    </>
  );
}
