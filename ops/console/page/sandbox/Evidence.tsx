// What a turn has saved, why, and at which cost.

import type { Turn, Verdict } from "../api/types";
import { formatBytes, formatMicros, formatNumber, reveal } from "../shared/format";
import { Facts } from "../shared/parts";

const SUMMARIES: Record<Verdict, string> = {
  clean: "This turn needed no new checkpoint.",
  files: "Tidepool saved the files that this turn changed.",
  processes: "Tidepool saved the processes and their memory. No file had to be saved.",
  full: "Tidepool saved both the files and the processes.",
};

const UNSURE = "background processes may have changed";
/** Turns keep their reasons as text. A reason that matches no pattern appears as it is. */
const WORDINGS: [RegExp, string][] = [
  [/^first checkpoint$/, "this is the sandbox's first checkpoint"],
  [/^(whether|which|kernel state of) .*process.* is unknown.*/, UNSURE],
  [/^background processes may have \w+$/, UNSURE],
  [/^whether (.*) changed is unknown$/, "$1 may have changed"],
  [/^kernel state of a surviving.*/, "a pipe, a socket or a limit of a process changed"],
  [/^no process is left.*/, "no process is left to save"],
  [/^all files: /, "all files were read: "],
  [/^1 processes of the last dump have/, "1 saved process has"],
  [/processes of the last dump/, "saved processes"],
  [/surviving process/, "background process"],
  [/were born$/, "started"],
];

function describeReason(reason: string): string {
  const text = WORDINGS.reduce((text, wording) => text.replace(...wording), reason);
  return `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
}

function describeProcess(line: string): string {
  return line.replace(/(\d+) (.*): (.*)$/s, "$2 (pid $1) $3").replace(/was born$/, "started");
}

export function Evidence({ turn }: { turn: Turn }) {
  const { evidence, stats, verdict, checkpoint_follows: isDeferred } = turn;
  const reasons = [...new Set(evidence.reasons.map(describeReason))];
  const paths = evidence.paths.map((path) => (path === "." ? "/" : `/${path}`));
  return (
    <div class="evidence">
      <p>{isDeferred ? "The next turn saves the effects of this turn." : SUMMARIES[verdict]}</p>
      <Sample title="Reasons" items={reasons} total={reasons.length} />
      <Sample title="Changed paths" items={paths} total={evidence.paths_total} />
      <Sample
        title="Processes"
        items={evidence.processes.map(describeProcess)}
        total={evidence.processes_total}
      />
      <Facts
        facts={{
          Verdict: verdict,
          "Result held back": formatMicros(stats.exposed_us),
          "Sandbox frozen": formatMicros(stats.frozen_us),
          Captured: formatBytes(stats.captured_bytes),
          "Sent to the store": formatBytes(stats.sent_bytes),
          Checkpoint: isDeferred ? "follows" : turn.checkpoint.slice(0, 12),
        }}
      />
    </div>
  );
}

function Sample({ title, items, total }: { title: string; items: string[]; total: number }) {
  if (items.length === 0) return null;
  return (
    <div>
      <h3>{title}</h3>
      <ul aria-label={title}>
        {items.map((item, at) => (
          <li key={at}>{reveal(item)}</li>
        ))}
        {total > items.length && <li class="muted">{formatNumber(total - items.length)} more</li>}
      </ul>
    </div>
  );
}
