// One sandbox: its time line, its turns, its whole work or the chosen turn, and its log.

import { useState } from "preact/hooks";
import { NOT_FOUND, sandboxPath } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { Sandbox, Turn } from "../api/types";
import { Events } from "../shared/Events";
import { formatBytes, formatNumber, formatTime } from "../shared/format";
import { useKeys } from "../shared/keys";
import { Await, Empty, Facts, Notice, SandboxStatus } from "../shared/parts";
import { adjust, link, type Route, readNumber } from "../shared/route";
import { type Action, ActionDialog, type Outcome } from "./ActionDialog";
import { Controls } from "./Controls";
import { Forks } from "./Forks";
import { useHostChanges } from "./hostChanges";
import { Log } from "./Log";
import { WaitingWrites } from "./Requests";
import { OUTSIDE, Settings } from "./Settings";
import { TimeLine } from "./TimeLine";
import { TurnDetails } from "./TurnDetails";
import { TurnList } from "./TurnList";
import { choosePage, NEWEST, PAGE_SIZE, showWholeWork } from "./turns";
import { WholeWork } from "./WholeWork";

interface Props {
  name: string;
  /** The caller's team. */
  team?: string;
  parameters: Route["parameters"];
}

export function SandboxView({ name, team, parameters }: Props) {
  const [outcome, setOutcome] = useState<Outcome>();
  const loaded = useLoad<Sandbox>(sandboxPath(name), { everyMs: LIVE_MS, version: outcome });
  const isGone = loaded.error?.status === NOT_FOUND;
  return (
    <Await loaded={isGone ? { error: loaded.error } : loaded}>
      {(sandbox) => (
        <>
          <Heading sandbox={sandbox} onDone={setOutcome} />
          <WaitingWrites sandbox={sandbox} />
          {outcome && <Notice {...outcome} />}
          <History
            key={sandbox.id}
            sandbox={sandbox}
            team={team}
            parameters={parameters}
            onDone={setOutcome}
          />
        </>
      )}
    </Await>
  );
}

function Heading({ sandbox, onDone }: Pick<HistoryProps, "sandbox" | "onDone">) {
  const warnings = {
    "No host runs it": sandbox.stranded,
    "Its last capture failed": sandbox.capture_error,
    "Its newest checkpoint lacks processes": sandbox.lacks_processes,
    "Its last restore lost processes": sandbox.processes_lost,
    "Its processes may not recognise their files": sandbox.identity_lost,
    "A command ran again with another result": sandbox.diverged,
    "It went back to an older checkpoint": sandbox.arrival?.went_back,
    "No checkpoint covers": sandbox.not_covered.filter((what) => what !== OUTSIDE).join("; "),
  };
  return (
    <>
      <div class="heading">
        <h1>
          <a href={link("")}>Sandboxes</a> / <span>{sandbox.name}</span>
        </h1>
        <SandboxStatus sandbox={sandbox} />
        <Facts
          facts={{
            Host: sandbox.host ?? undefined,
            Image: sandbox.image,
            Agent: sandbox.agent ?? undefined,
            "Exit code": sandbox.main_command?.exit_code?.toString(),
            Turns: formatNumber(sandbox.turn),
            Size: sandbox.checkpoint_bytes ? formatBytes(sandbox.checkpoint_bytes) : undefined,
            Created: formatTime(sandbox.created_ms),
          }}
        />
        <Controls sandbox={sandbox} onDone={onDone} />
      </div>
      {Object.entries(warnings).map(
        ([what, why]) => why && <Notice key={what} tone="warning" text={`${what}: ${why}`} />,
      )}
    </>
  );
}

interface HistoryProps {
  sandbox: Sandbox;
  /** The caller's team. */
  team?: string;
  parameters: Route["parameters"];
  onDone: (outcome: Outcome) => void;
}

function History({ sandbox, team, parameters, onDone }: HistoryProps) {
  const [action, setAction] = useState<Action>();
  const clamp = (turn: number) => Math.max(1, Math.min(turn, sandbox.turn));
  const wanted = readNumber(parameters.turn);
  const follows = parameters.turn === NEWEST;
  const isWholeWork = wanted === undefined && !follows;
  const hostChanges = useHostChanges(sandbox);
  const base = readNumber(parameters.from);
  const chosen = clamp(wanted ?? sandbox.turn);
  const { first, last } = choosePage(chosen, sandbox.turn);
  const path = sandboxPath(sandbox.id, "/turns", { from: first, limit: last - first + 1 });
  const page = useLoad<Turn[]>(path, { keep: true });
  const turns = page.data ?? [];
  // While a new turn loads, a view that follows shows the one before it.
  const turn = wanted === undefined ? turns.at(-1) : turns.find(({ turn }) => turn === chosen);
  const choose = (turn: number) => adjust({ turn: clamp(turn) });
  const begin = (kind: Action["kind"]) => turn && setAction({ kind, turn: turn.turn });
  const older = isWholeWork ? chosen : chosen - 1;
  useKeys({
    j: () => choose(older),
    k: () => choose(chosen + 1),
    ArrowLeft: () => choose(older),
    ArrowRight: () => choose(chosen + 1),
    "[": () => choose(chosen - PAGE_SIZE),
    "]": () => choose(chosen + PAGE_SIZE),
    n: () => adjust({ turn: NEWEST }),
    w: showWholeWork,
    m: () => adjust({ from: base === chosen ? "" : chosen, tab: "" }),
    b: () => begin("rollback"),
    f: () => begin("fork"),
  });
  const shown = {
    turns,
    hostChanges,
    chosen: isWholeWork ? undefined : (turn?.turn ?? chosen),
    base,
    onChoose: choose,
  };
  return (
    <>
      {page.error && <Notice tone="warning" text={page.error.message} />}
      <TimeLine newest={sandbox.turn} follows={follows} {...shown} />
      <div class="columns sandbox">
        <div class="stack">
          <TurnList sandbox={sandbox} {...shown} />
          <Settings sandbox={sandbox} ownTeam={team} />
          <Forks sandbox={sandbox} />
        </div>
        <div class="stack">
          {isWholeWork ? (
            <WholeWork
              key={`${base} ${parameters.dir}`}
              sandbox={sandbox}
              base={base}
              dir={parameters.dir}
            />
          ) : (
            <section class="card details" aria-label="Chosen turn">
              {turn ? (
                <TurnDetails
                  sandbox={sandbox}
                  turn={turn}
                  base={base}
                  tab={parameters.tab}
                  dir={parameters.dir}
                  onAct={begin}
                />
              ) : (
                <Empty>
                  {page.data && !page.isPrevious ? `No record of turn ${chosen}.` : "Loading…"}
                </Empty>
              )}
            </section>
          )}
          <Log sandbox={sandbox} turns={turns} />
          <Events sandbox={sandbox.id} limit={6} />
        </div>
      </div>
      {action && (
        <ActionDialog
          sandbox={sandbox}
          {...action}
          onDone={onDone}
          onClose={() => setAction(undefined)}
        />
      )}
    </>
  );
}
