// A page of turns as a chart: bytes upwards, delay downwards, and the verdict as colour.

import { useRef } from "preact/hooks";
import { type Turn, VERDICTS } from "../api/types";
import { formatBytes, formatMicros, formatNumber, formatTime, percent } from "../shared/format";
import { useKeys } from "../shared/keys";
import { Card, VerdictTag } from "../shared/parts";
import { adjust } from "../shared/route";
import { hasFailed, PAGE_SIZE, type Selection } from "./turns";

interface Props extends Selection {
  turns: Turn[];
  newest: number;
  follows: boolean;
}

/** Sizes span many powers of ten. Their bars are logarithmic, from about this size on. */
const SMALL_BYTES = 256;
const LABELS_EVERY = 5;

export function TimeLine(props: Props) {
  const { turns, chosen, base = chosen, onChoose } = props;
  const mostBytes = Math.max(0, ...turns.map(({ stats }) => stats.sent_bytes));
  const mostDelay = Math.max(0, ...turns.map(({ stats }) => stats.exposed_us));
  const scale = (bytes: number) => Math.log1p(bytes / SMALL_BYTES);
  const isCompared = (turn: number) =>
    turn > Math.min(base, chosen) && turn <= Math.max(base, chosen);
  return (
    <Card title="Time line" aside={<Tools {...props} />}>
      <div class="time-line">
        <div class="axis">
          <span>
            <b>{formatBytes(mostBytes)}</b> sent, log scale
          </span>
          <span>
            <b>{formatMicros(mostDelay)}</b> delay
          </span>
        </div>
        <div class="bars">
          {turns.map((turn) => (
            <button
              type="button"
              key={turn.turn}
              tabIndex={-1}
              class={`${turn.verdict} ${isCompared(turn.turn) ? "compared" : ""}`}
              aria-pressed={turn.turn === chosen}
              title={summarize(turn)}
              onClick={(event) =>
                event.shiftKey ? adjust({ from: turn.turn, tab: "" }) : onChoose(turn.turn)
              }
            >
              <span class="up">
                <i style={{ height: percent(scale(turn.stats.sent_bytes), scale(mostBytes)) }} />
              </span>
              <span class="down">
                <i style={{ height: percent(turn.stats.exposed_us, mostDelay) }} />
              </span>
              <span class={`tick ${hasFailed(turn) ? "failed" : ""}`}>
                {turns.length <= PAGE_SIZE / 2 || turn.turn % LABELS_EVERY === 0 ? turn.turn : "·"}
              </span>
            </button>
          ))}
        </div>
      </div>
    </Card>
  );
}

function summarize({ turn, verdict, ended_ms, stats }: Turn): string {
  const costs = `${formatBytes(stats.sent_bytes)} sent, ${formatMicros(stats.exposed_us)} delay`;
  return `Turn ${turn} at ${formatTime(ended_ms)}: ${verdict}, ${costs}`;
}

function Tools({ newest, follows, chosen, onChoose }: Props) {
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
      <span class="legend grow">
        {VERDICTS.map((verdict) => (
          <VerdictTag key={verdict} verdict={verdict} />
        ))}
      </span>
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
      <button
        type="button"
        aria-pressed={follows}
        onClick={() => adjust({ turn: follows ? chosen : "" })}
      >
        Follow newest
      </button>
    </>
  );
}
