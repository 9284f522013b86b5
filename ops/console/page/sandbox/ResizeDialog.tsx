// Gives a sandbox new limits.

import { useState } from "preact/hooks";
import { ApiError, post, sandboxPath } from "../api/client";
import type { Limits } from "../api/types";
import { Dialog } from "../shared/Dialog";
import type { SandboxDialogProps } from "./ActionDialog";

const MIB = 1 << 20;
const FIELDS = [
  { limit: "memory_bytes", label: "Memory in MiB", unit: MIB, min: 1, step: 1 },
  { limit: "cpu_millis", label: "CPUs", unit: 1000, min: 0.1, step: "any" },
  { limit: "disk_bytes", label: "Disk in MiB", unit: MIB, min: 1, step: 1 },
  { limit: "pids", label: "Processes", unit: 1, min: 1, step: 1 },
] as const;

export function ResizeDialog({ sandbox, onDone, onClose }: SandboxDialogProps) {
  const [wanted, setWanted] = useState<Limits>({});
  const run = async () => {
    if (!Object.values(wanted).some(Boolean)) throw new ApiError("Type at least one new limit.");
    await post(sandboxPath(sandbox.id, "/resize"), wanted);
    onDone({ tone: "good", text: `Resized ${sandbox.name}.` });
  };
  return (
    <Dialog title={`Resize ${sandbox.name}`} action={{ label: "Resize", run }} onClose={onClose}>
      <div class="limits">
        {FIELDS.map(({ limit, label, unit, min, step }) => {
          const present = (sandbox.limits?.[limit] ?? 0) / unit;
          return (
            <label key={limit} class="field">
              {label}
              <input
                type="number"
                min={min}
                step={step}
                placeholder={
                  present ? String(step === 1 ? Math.ceil(present) : present) : "no limit"
                }
                onInput={({ currentTarget: { valueAsNumber } }) => {
                  const value = Math.round(valueAsNumber * unit) || undefined;
                  setWanted((others) => ({ ...others, [limit]: value }));
                }}
              />
            </label>
          );
        })}
      </div>
      <p>
        An empty field keeps its limit, and only the CPUs can be lowered. The processes go on. A
        larger disk, or a move to a host with more memory, closes their connections.
      </p>
    </Dialog>
  );
}
