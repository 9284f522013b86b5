// The actions on a whole sandbox: log in, resize, stop and start.

import { useRef, useState } from "preact/hooks";
import { post, sandboxPath, work } from "../api/client";
import type { Restored, Sandbox } from "../api/types";
import { Dialog } from "../shared/Dialog";
import { describeRestore, type SandboxDialogProps } from "./ActionDialog";
import { ResizeDialog } from "./ResizeDialog";

const DIALOGS = { Resize: ResizeDialog, Stop: StopDialog, Start: StartDialog };

export function Controls({ sandbox, onDone }: Omit<SandboxDialogProps, "onClose">) {
  const [open, setOpen] = useState<keyof typeof DIALOGS>();
  const isStopped = sandbox.state === "dead" && !sandbox.asleep_since_ms && !sandbox.stranded;
  const change = isStopped ? "Start" : "Stop";
  const OpenDialog = open && DIALOGS[open];
  return (
    <div class="controls">
      {!isStopped && <SshLine sandbox={sandbox} />}
      {sandbox.isolation !== "vm" && (
        <button type="button" onClick={() => setOpen("Resize")}>
          Resize
        </button>
      )}
      <button type="button" onClick={() => setOpen(change)}>
        {change}
      </button>
      {OpenDialog && (
        <OpenDialog sandbox={sandbox} onDone={onDone} onClose={() => setOpen(undefined)} />
      )}
    </div>
  );
}

function SshLine({ sandbox: { name, id } }: { sandbox: Sandbox }) {
  // The line goes into a shell, so it must not have a name that needs quotes.
  const line = `tidepool ssh ${/^\w[\w.~-]*$/.test(name) ? name : id}`;
  const text = useRef<HTMLElement>(null);
  const [label, setLabel] = useState("Copy");
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(line);
      setLabel("Copied");
    } catch {
      if (text.current) getSelection()?.selectAllChildren(text.current);
      setLabel("Press Ctrl-C");
    }
  };
  return (
    <span class="ssh">
      <code ref={text}>{line}</code>
      <button type="button" class="quiet" onClick={copy} onBlur={() => setLabel("Copy")}>
        {label}
      </button>
    </span>
  );
}

function StopDialog({ sandbox, onDone, onClose }: SandboxDialogProps) {
  const run = async () => {
    await post(sandboxPath(sandbox.id, "/stop"), undefined);
    onDone({ tone: "good", text: `Stopped ${sandbox.name}.` });
  };
  return (
    <Dialog
      title={`Stop ${sandbox.name}?`}
      action={{ label: "Stop", isRisky: true, run }}
      onClose={onClose}
    >
      <p>
        Tidepool takes a checkpoint, and then ends the sandbox and its connections. The history
        stays, and you can start the sandbox again.
      </p>
    </Dialog>
  );
}

function StartDialog({ sandbox, onDone, onClose }: SandboxDialogProps) {
  const [key] = useState(() => `console-${crypto.randomUUID()}`);
  const run = async () => {
    const done = await work<Restored>(sandboxPath(sandbox.id, "/restore"), { key });
    onDone(describeRestore(`Started ${sandbox.name}`, done));
  };
  return (
    <Dialog title={`Start ${sandbox.name}?`} action={{ label: "Start", run }} onClose={onClose}>
      <p>The sandbox goes on from its newest checkpoint.</p>
    </Dialog>
  );
}
