// Teams, with their use of each quota. An operator sees all teams, and a member its own.

import { useState } from "preact/hooks";
import { useLoad } from "../api/load";
import type { Quota, Team } from "../api/types";
import { formatBytes, formatNumber } from "../shared/format";
import { Card, Pager } from "../shared/parts";

const PAGE_SIZE = 5;
/** A host has to add up all sandboxes of a team, so this is rare. */
const TEAMS_MS = 15_000;
const QUOTAS: [title: string, quota: Quota, format: (value: number) => string][] = [
  ["Sandboxes", "sandboxes", formatNumber],
  ["CPUs", "cpu_millis", (millis) => formatNumber(millis / 1000)],
  ["Memory", "memory_bytes", formatBytes],
  ["Stored", "stored_bytes", formatBytes],
  ["History", "history_bytes", formatBytes],
];

export function Teams({ own }: { own?: string }) {
  const [skip, setSkip] = useState(0);
  const all = useLoad<Team[]>(own ? undefined : "/v1/teams", { everyMs: TEAMS_MS });
  const names = own ? [own] : (all.data ?? []).map(({ name }) => name);
  if (names.length === 0) return null;
  const shown = names.slice(skip, skip + PAGE_SIZE);
  return (
    <Card title="Teams" aside={<small>A sandbox without a CPU limit counts as 1 CPU.</small>}>
      <div class="scroll">
        <table class="teams">
          <thead>
            <tr>
              <th>Name</th>
              <th>Isolation</th>
              {QUOTAS.map(([title]) => (
                <th key={title} class="number">
                  {title}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((name) => (
              <Row key={name} name={name} />
            ))}
          </tbody>
        </table>
      </div>
      <Pager
        what="teams"
        skip={skip}
        size={PAGE_SIZE}
        shown={shown.length}
        total={names.length}
        onSkip={setSkip}
      />
    </Card>
  );
}

function Row({ name }: { name: string }) {
  const path = `/v1/teams/${encodeURIComponent(name)}`;
  const { data: team, error } = useLoad<Team>(path, { everyMs: TEAMS_MS });
  return (
    <tr title={error?.message}>
      <td>{name}</td>
      <td>{team && (team.settings.isolation ?? "any")}</td>
      {QUOTAS.map(([title, quota, format]) => {
        const [used, limit] = [team?.usage?.[quota], team?.settings[quota]];
        return (
          <td key={title} class="number">
            {used !== undefined && format(used)}
            {typeof limit === "number" && <span class="muted"> of {format(limit)}</span>}
          </td>
        );
      })}
    </tr>
  );
}
