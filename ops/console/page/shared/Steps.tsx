// The steps of a failover, as one bar.

import type { Step } from "../api/types";
import { formatMillis } from "./format";

/** The work that ends at a step. */
const WORK: Record<string, string> = { began: "handover", fetched: "fetch", restored: "restore" };

export function Steps({ steps }: { steps: Step[] }) {
  const spans = steps.slice(1).map(({ name, time_ms }, at) => ({
    name: WORK[name] ?? name,
    // The first step has the time of another machine.
    ms: Math.max(time_ms - (steps[at]?.time_ms ?? time_ms), 0),
  }));
  return (
    <div class="steps">
      <div class="bar">
        {spans.map(({ name, ms }) => (
          <i key={name} style={{ flexGrow: String(ms) }} />
        ))}
      </div>
      <ol>
        {spans.map(({ name, ms }) => (
          <li key={name}>
            {name} <b>{formatMillis(ms)}</b>
          </li>
        ))}
      </ol>
    </div>
  );
}
