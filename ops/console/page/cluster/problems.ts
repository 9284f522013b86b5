// Groups the conditions of the cluster by their cause, so that one lost host is one problem.

import { useLoad } from "../api/load";
import type { Condition, Host } from "../api/types";

export interface Problem extends Condition {
  effects: Condition[];
}

export function useProblems(conditions: Condition[]): Problem[] {
  const lost = conditions.filter(({ kind }) => kind === "host_lost");
  const version = lost.map(({ subject }) => subject).join();
  const hosts = useLoad<Host[]>(lost.length > 0 ? "/v1/hosts" : undefined, { version }).data;
  const findCause = (effect: Condition): Condition => {
    if (effect.severity === "critical") return effect;
    if (effect.kind === "node_silent") {
      // Only the message has the node's address, and only operators can list nodes.
      const host = hosts?.find(({ addr }) => effect.message.includes(` ${addr} `));
      return lost.find(({ subject }) => subject === host?.name) ?? effect;
    }
    const silent = conditions.find(({ kind }) => kind === "node_silent");
    return effect.kind === "too_few_replicas" && silent ? findCause(silent) : effect;
  };
  return conditions
    .filter((condition) => findCause(condition) === condition)
    .map((cause) => ({
      ...cause,
      effects: conditions.filter((other) => other !== cause && findCause(other) === cause),
    }));
}
