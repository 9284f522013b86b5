// The chosen turn: its command, its incidents, and tabs for changes, output, evidence and patch.

import type { Sandbox, Turn } from "../api/types";
import { formatMillis, formatTime, reveal } from "../shared/format";
import { useKeys } from "../shared/keys";
import { Notice, Status } from "../shared/parts";
import { adjust } from "../shared/route";
import type { Action } from "./ActionDialog";
import { Changes } from "./Changes";
import { describeCommand } from "./commands";
import { Evidence } from "./Evidence";
import { Output } from "./Output";
import { TurnPatch } from "./PatchView";
import { Requests } from "./Requests";
import { hasRules } from "./Settings";
import { describeResult, measureMillis } from "./turns";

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
  const result = describeResult(turn);
  // The page names the gaps of the whole sandbox once.
  const gaps = turn.evidence.not_covered.filter((what) => !sandbox.not_covered.includes(what));
  return (
    <>
      <header>
        <h2>Turn {turn.turn}</h2>
        {result.text && <Status tone={result.tone}>{result.text}</Status>}
        <small class="grow">
          {formatTime(turn.ended_ms)}
          {turn.status && `, after ${formatMillis(measureMillis(turn))}`}
        </small>
        <button type="button" onClick={() => onAct("fork")}>
          Fork from here
        </button>
        <button type="button" onClick={() => onAct("rollback")}>
          Roll back to here
        </button>
      </header>
      <pre class="command" title={reveal(turn.command)}>
        {describeCommand(turn.command)}
      </pre>
      {turn.incidents?.map(({ masked, message }) => (
        <Notice
          key={message}
          tone={masked ? "warning" : "idle"}
          text={`${masked ? "Masked, so do not rely on this result" : "Incident"}: ${message}`}
        />
      ))}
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
        <TurnPatch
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
