// One sandbox: its time line, its turns, the chosen turn, and its forks.

import { useState } from "preact/hooks";
import { NOT_FOUND, sandboxPath } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { Arrival, Sandbox, Turn } from "../api/types";
import { Events } from "../shared/Events";
import { formatBytes, formatNumber, formatTime } from "../shared/format";
import { useKeys } from "../shared/keys";
import { Await, Empty, Facts, Notice, SandboxStatus, Sentence } from "../shared/parts";
import { adjust, link, type Route, readNumber } from "../shared/route";
import { Steps } from "../shared/Steps";
import { type Action, ActionDialog, type Outcome } from "./ActionDialog";
import { Forks } from "./Forks";
import { WaitingWrites } from "./Requests";
import { OUTSIDE, Settings } from "./Settings";
import { TimeLine } from "./TimeLine";
import { TurnDetails } from "./TurnDetails";
import { TurnList } from "./TurnList";
import { choosePage, PAGE_SIZE } from "./turns";

interface Props {
  name: string;
  parameters: Route["parameters"];
}

export function SandboxView({ name, parameters }: Props) {
  const [outcome, setOutcome] = useState<Outcome>();
  const loaded = useLoad<Sandbox>(sandboxPath(name), { everyMs: LIVE_MS, version: outcome });
  const isGone = loaded.error?.status === NOT_FOUND;
  return (
    <Await loaded={isGone ? { error: loaded.error } : loaded}>
      {(sandbox) => (
        <>
          <Heading sandbox={sandbox} />
          <WaitingWrites sandbox={sandbox} />
          {outcome && <Notice {...outcome} />}
          <History key={sandbox.id} sandbox={sandbox} parameters={parameters} onDone={setOutcome} />
        </>
      )}
    </Await>
  );
}

function Heading({ sandbox }: { sandbox: Sandbox }) {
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
            Turns: formatNumber(sandbox.turn),
            Size: sandbox.checkpoint_bytes ? formatBytes(sandbox.checkpoint_bytes) : undefined,
            Created: formatTime(sandbox.created_ms),
          }}
        />
      </div>
      {Object.entries(warnings).map(
        ([what, why]) => why && <Notice key={what} tone="warning" text={`${what}: ${why}`} />,
      )}
    </>
  );
}

interface HistoryProps {
  sandbox: Sandbox;
  parameters: Route["parameters"];
  onDone: (outcome: Outcome) => void;
}

function History({ sandbox, parameters, onDone }: HistoryProps) {
  const [action, setAction] = useState<Action>();
  const clamp = (turn: number) => Math.max(1, Math.min(turn, sandbox.turn));
  const wanted = readNumber(parameters.turn);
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
  useKeys({
    j: () => choose(chosen - 1),
    k: () => choose(chosen + 1),
    ArrowLeft: () => choose(chosen - 1),
    ArrowRight: () => choose(chosen + 1),
    "[": () => choose(chosen - PAGE_SIZE),
    "]": () => choose(chosen + PAGE_SIZE),
    n: () => adjust({ turn: "" }),
    m: () => adjust({ from: base === chosen ? "" : chosen, tab: "" }),
    b: () => begin("rollback"),
    f: () => begin("fork"),
  });
  const selection = { chosen: turn?.turn ?? chosen, base, onChoose: choose };
  return (
    <>
      {page.error && <Notice tone="warning" text={page.error.message} />}
      <TimeLine turns={turns} newest={sandbox.turn} follows={wanted === undefined} {...selection} />
      <div class="columns sandbox">
        <div class="stack">
          <TurnList sandbox={sandbox} turns={turns} {...selection} />
          <Settings sandbox={sandbox} />
          <Forks sandbox={sandbox} />
          {sandbox.arrival && <LastArrival arrival={sandbox.arrival} />}
          <Events sandbox={sandbox.id} limit={6} />
        </div>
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

function LastArrival({ arrival }: { arrival: Arrival }) {
  const names = ["assigned", "began", "fetched", "restored"] as const;
  return (
    <section class="card arrival" aria-label="Arrival">
      <header>
        <h2>Arrival on this host</h2>
        <small>{formatTime(arrival.restored_ms)}</small>
      </header>
      <p>
        At turn {arrival.turn}: <Sentence text={arrival.reason} />
      </p>
      <Steps steps={names.map((name) => ({ name, time_ms: arrival[`${name}_ms`] }))} />
    </section>
  );
}
