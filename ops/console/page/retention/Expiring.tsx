// The sandboxes and images that the rules let expire, and the time at which they go.

import type { ExpiryPreview } from "../api/types";
import { count, formatNumber, reveal } from "../shared/format";
import { Empty } from "../shared/parts";

const KINDS: Record<string, [string, string?]> = {
  stopped: ["stopped sandbox", "stopped sandboxes"],
  sleeping: ["sleeping sandbox", "sleeping sandboxes"],
  snapshots: ["snapshot"],
  templates: ["template"],
  images: ["unused image"],
  build_cache: ["cached build step"],
};
const UNITS = [
  ["day", 86_400],
  ["hour", 3600],
  ["minute", 60],
] as const;

function countThings(value: number, kind: string): string {
  const [one, many] = KINDS[kind] ?? [kind, kind];
  return count(value, one, many);
}

function describeWait(seconds: number | null | undefined): string {
  if (seconds == null) return "at an unknown time";
  if (seconds === 0) return "now";
  const [unit, size] = UNITS.find(([, size]) => seconds >= 2 * size) ?? ["second", 1];
  return `in ${count(Math.floor(seconds / size), unit)}`;
}

/** Writes one sentence for each kind. */
export function describeExpiring({ kind, count, due, first_in_s }: ExpiryPreview): string {
  const overdue = due ? `, ${formatNumber(due)} of them due` : "";
  return `Expiring: ${countThings(count, kind)}${overdue}. The first goes ${describeWait(first_in_s)}.`;
}

export function Expiring({ all }: { all: ExpiryPreview[] | null | undefined }) {
  if (!all) return <Empty>This host does not tell which sandboxes and images expire.</Empty>;
  if (all.length === 0) return <Empty>No whole sandbox and no image expires.</Empty>;
  return (
    <ul class="rules">
      {all.map((one) => (
        <li key={one.kind}>
          <div class="grow">
            <strong>{describeExpiring(one)}</strong>
            <small>{reveal(one.names.join(", "))}</small>
          </div>
        </li>
      ))}
    </ul>
  );
}
