// Rolls a sandbox back to a turn, or forks it there.

import { useState } from "preact/hooks";
import { sandboxPath, work } from "../api/client";
import type { Restored, Sandbox } from "../api/types";
import { Dialog } from "../shared/Dialog";
import { count, formatMillis } from "../shared/format";
import type { Tone } from "../shared/parts";
import { linkSandbox } from "../shared/route";
import { showWholeWork } from "./turns";

export interface Action {
  kind: "rollback" | "fork";
  turn: number;
}

export interface Outcome {
  tone: Tone;
  text: string;
}

export interface SandboxDialogProps {
  sandbox: Sandbox;
  onDone: (outcome: Outcome) => void;
  onClose: () => void;
}

type Props = Action & SandboxDialogProps;

export function ActionDialog({ sandbox, kind, turn, onDone, onClose }: Props) {
  // With one key, a second try after a lost response does nothing twice.
  const [key] = useState(() => `console-${crypto.randomUUID()}`);
  const [name, setName] = useState(`${sandbox.name}-at-${turn}`);
  const [filesOnly, setFilesOnly] = useState(false);
  const request = { checkpoint: `@${turn}`, files_only: filesOnly, key };
  const rollBack = async () => {
    const done = await work<Restored>(sandboxPath(sandbox.id, "/rollback"), request);
    onDone(describeRestore(`Rolled back to turn ${turn}`, done));
    showWholeWork();
  };
  const fork = async () => {
    const done = await work<Restored>(sandboxPath(sandbox.id, "/fork"), { ...request, name });
    location.assign(linkSandbox(done.sandbox.name));
  };
  const isFork = kind === "fork";
  return (
    <Dialog
      title={
        isFork
          ? `Fork ${sandbox.name} at turn ${turn}`
          : `Roll ${sandbox.name} back to turn ${turn}?`
      }
      action={
        isFork ? { label: "Fork", run: fork } : { label: "Roll back", isRisky: true, run: rollBack }
      }
      onClose={onClose}
    >
      {isFork ? (
        <label class="field">
          Name of the new sandbox
          <input required value={name} onInput={(event) => setName(event.currentTarget.value)} />
        </label>
      ) : (
        <p>
          Its files and processes return to the end of that turn, and running commands end. Later
          turns stay in its history.{sandbox.state === "dead" && " The sandbox starts again."}
        </p>
      )}
      <label class="check">
        <input type="checkbox" checked={filesOnly} onChange={() => setFilesOnly(!filesOnly)} />
        Only the files, without processes
      </label>
    </Dialog>
  );
}

export function describeRestore(action: string, done: Restored): Outcome {
  const start = `${action} in ${formatMillis(done.duration_ms)}`;
  if (done.processes_lost) {
    return { tone: "warning", text: `${start}, without its processes: ${done.processes_lost}` };
  }
  const processes =
    done.processes_restored && `, with ${count(done.processes_restored, "process", "processes")}`;
  return { tone: "good", text: `${start}${processes || ""}.` };
}
