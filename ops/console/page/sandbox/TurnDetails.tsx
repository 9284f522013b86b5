// The chosen turn: its command, its costs, and tabs for changes, output, evidence and patch.

import type { Sandbox, Turn } from "../api/types";
import {
  formatBytes,
  formatMicros,
  formatMillis,
  formatNumber,
  formatTime,
  reveal,
} from "../shared/format";
import { useKeys } from "../shared/keys";
import { Empty, Facts, Notice, Status, VerdictTag } from "../shared/parts";
import { adjust } from "../shared/route";
import type { Action } from "./ActionDialog";
import { Changes } from "./Changes";
import { Output } from "./Output";
import { PatchView } from "./PatchView";
import { Requests } from "./Requests";
import { hasRules } from "./Settings";
import { describeStatus, hasFailed } from "./turns";

const TABS = ["changes", "output", "evidence", "patch"] as const;

interface Props {
  sandbox: Sandbox;
  turn: Turn;
  base?: number;
  tab?: string;
  /** The directory of the patch. */
  dir?: string;
  onAct: (kind: Action["kind"]) => void;
}

export function TurnDetails({ sandbox, turn, base, tab: wanted, dir, onAct }: Props) {
  // A turn that changed no file is better known by its output.
  const hasNoDiff =
    base === undefined &&
    turn.status !== null &&
    !turn.checkpoint_follows &&
    turn.evidence.paths_total === 0;
  const tab = TABS.find((tab) => tab === wanted) ?? (hasNoDiff ? "output" : "changes");
  useKeys(Object.fromEntries(TABS.map((tab, at) => [at + 1, () => adjust({ tab })])));
  const { stats } = turn;
  const status = describeStatus(turn);
  // The page names the gaps of the whole sandbox once.
  const gaps = turn.evidence.not_covered.filter((what) => !sandbox.not_covered.includes(what));
  return (
    <>
      <header>
        <h2>Turn {turn.turn}</h2>
        <VerdictTag verdict={turn.verdict} />
        {status && <Status tone={hasFailed(turn) ? "critical" : "good"}>{status}</Status>}
        <small class="grow">{formatTime(turn.ended_ms)}</small>
        <button type="button" onClick={() => onAct("fork")}>
          Fork from here
        </button>
        <button type="button" onClick={() => onAct("rollback")}>
          Roll back to here
        </button>
      </header>
      <pre class="command">{reveal(turn.command)}</pre>
      <Facts
        facts={{
          Ran: formatMillis(Math.max(turn.ended_ms - turn.started_ms, 0)),
          Delay: formatMicros(stats.exposed_us),
          Frozen: formatMicros(stats.frozen_us),
          Captured: formatBytes(stats.captured_bytes),
          Sent: formatBytes(stats.sent_bytes),
          Checkpoint: turn.checkpoint_follows ? "follows" : turn.checkpoint.slice(0, 12),
        }}
      />
      {gaps.map((what) => (
        <Notice key={what} tone="warning" text={`Not covered: ${what}`} />
      ))}
      {hasRules(sandbox) && (
        <Requests key={`requests ${turn.turn}`} sandbox={sandbox} turn={turn} />
      )}
      <nav class="tabs" aria-label="Parts of the turn">
        {TABS.map((name) => (
          <button
            type="button"
            key={name}
            aria-pressed={name === tab}
            onClick={() => adjust({ tab: name })}
          >
            {name}
          </button>
        ))}
      </nav>
      {tab === "changes" && (
        <Changes key={`${base} ${turn.turn}`} sandbox={sandbox} base={base} to={turn.turn} />
      )}
      {tab === "output" && <Output key={turn.turn} sandbox={sandbox} turn={turn} />}
      {tab === "evidence" && <Evidence turn={turn} />}
      {tab === "patch" && (
        <PatchView
          key={`${base} ${turn.turn} ${dir}`}
          sandbox={sandbox}
          base={base}
          to={turn.turn}
          dir={dir}
        />
      )}
    </>
  );
}

function Evidence({ turn: { evidence } }: { turn: Turn }) {
  const all: [title: string, sample: string[], total: number][] = [
    ["Reasons", evidence.reasons, evidence.reasons.length],
    ["Paths", evidence.paths, evidence.paths_total],
    ["Processes", evidence.processes, evidence.processes_total],
  ];
  const lists = all.filter(([, sample]) => sample.length > 0);
  if (lists.length === 0) return <Empty>This turn has no recorded effects.</Empty>;
  return (
    <>
      {lists.map(([title, sample, total]) => (
        <div key={title} class="listing">
          <h3>
            {title} {total > sample.length && `(${sample.length} of ${formatNumber(total)})`}
          </h3>
          <pre>{reveal(sample.join("\n"))}</pre>
        </div>
      ))}
    </>
  );
}
