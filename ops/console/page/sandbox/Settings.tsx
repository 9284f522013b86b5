// What confines a sandbox: its isolation, its team, its limits and its rules.

import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { EgressPolicy, Sandbox } from "../api/types";
import { formatBytes, formatNumber, reveal } from "../shared/format";
import { Await, Card, Facts } from "../shared/parts";

/** The entry of `not_covered` that every sandbox with a network has. */
export const OUTSIDE = "connections to the outside, which a restore closes";
const RULES_MS = 10_000;

export function hasRules(sandbox: Sandbox): boolean {
  return sandbox.needs?.includes("tidepool.egress") ?? false;
}

export function Settings({ sandbox, ownTeam }: { sandbox: Sandbox; ownTeam?: string }) {
  const path = hasRules(sandbox) ? sandboxPath(sandbox.id, "/egress") : undefined;
  const policy = useLoad<EgressPolicy>(path, { everyMs: RULES_MS });
  const { memory_bytes, disk_bytes, pids, cpu_millis } = sandbox.limits ?? {};
  const team = ownTeam ?? sandbox.name.match(/^([^~]+)~/)?.[1];
  const allCpus = team ? "no limit; counts as 1 for the team" : "no limit";
  return (
    <Card title="Settings" class="settings">
      <Facts
        facts={{
          Isolation: sandbox.isolation === "vm" ? "microVM" : "container",
          Services: sandbox.services?.map((own) => reveal(`${own.name} (${own.image})`)).join(", "),
          Team: team,
          Memory: memory_bytes ? formatBytes(memory_bytes) : "no limit",
          CPUs: cpu_millis ? formatNumber(cpu_millis / 1000) : allCpus,
          Processes: pids ? formatNumber(pids) : "no limit",
          Disk: disk_bytes ? formatBytes(disk_bytes) : "no limit",
          Network: describeNetwork(sandbox),
        }}
      />
      {path && <Await loaded={policy}>{(policy) => <Rules policy={policy} />}</Await>}
    </Card>
  );
}

function describeNetwork(sandbox: Sandbox): string {
  if (hasRules(sandbox)) return "filtered; a restore closes its connections";
  return sandbox.not_covered.includes(OUTSIDE) ? "open; a restore closes its connections" : "none";
}

function Rules({ policy }: { policy: EgressPolicy }) {
  const join = (list?: string[]) => (list?.length ? reveal(list.join(", ")) : undefined);
  return (
    <Facts
      facts={{
        Allowed: policy.allow_others ? "all destinations" : (join(policy.allow) ?? "nothing"),
        Denied: join(policy.deny),
        "Other destinations": policy.report_only ? "only reported" : undefined,
        Writes: policy.writes,
        Secrets: join(policy.secrets),
        "Count as reads": join(policy.reads),
        Repeatable: join(policy.repeatable),
        "Not decrypted": join(policy.opaque),
      }}
    />
  );
}
