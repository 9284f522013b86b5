// The points in a sandbox's history at which it came to another host.

import { useEvents } from "../api/events";
import type { LoggedEvent, Sandbox, Step } from "../api/types";

const MAX_FAILOVERS = 50;
const STEPS = ["assigned", "began", "fetched", "restored"] as const;

export interface HostChange {
  title: "Failover" | "Move";
  /** The last turn that the sandbox brought along. */
  turn: number;
  timeMs: number;
  text: string;
  steps: Step[];
}

/** Lists the failovers in the event log, and the move to the present host, oldest first. */
export function useHostChanges({ id, host, arrival }: Sandbox): HostChange[] {
  const page = useEvents({ sandbox: id, kind: "failover.finished", limit: MAX_FAILOVERS }).data;
  const changes = page?.events.map(describeFailover) ?? [];
  if (page && arrival && !changes.some(({ timeMs }) => timeMs === arrival.restored_ms)) {
    changes.push({
      title: "Move",
      turn: arrival.turn,
      timeMs: arrival.restored_ms,
      text: `to ${host ?? "another host"}: ${arrival.reason}`,
      steps: STEPS.map((name) => ({ name, time_ms: arrival[`${name}_ms`] })),
    });
  }
  return changes;
}

function describeFailover({ details = {}, host, steps = [], time_ms }: LoggedEvent): HostChange {
  const parts = [
    `to ${host ?? "another host"}: ${details.reason ?? "its host was lost"}`,
    details.processes_lost && `its processes are lost: ${details.processes_lost}`,
    details.went_back && `later turns are lost: ${details.went_back}`,
  ];
  return {
    title: "Failover",
    turn: Number(details.turn),
    timeMs: steps.at(-1)?.time_ms ?? time_ms,
    text: parts.filter(Boolean).join("; "),
    steps,
  };
}
