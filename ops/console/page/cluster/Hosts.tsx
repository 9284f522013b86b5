// The hosts as tiles. A click on one shows only its sandboxes.

import { LIVE_MS, useLoad } from "../api/load";
import type { Host, Overview, StoreNode } from "../api/types";
import { count, formatBytes } from "../shared/format";
import { Await, Status, type Tone } from "../shared/parts";
import { adjust } from "../shared/route";

const DISKS_MS = 10_000;
/** The most sandboxes that a tile draws. */
const MAX_DOTS = 24;
const TONES: Record<string, Tone> = { active: "good", lost: "critical" };

export function Hosts({ overview, chosen }: { overview: Overview; chosen?: string }) {
  const hosts = useLoad<Host[]>(overview.is_in_cluster ? "/v1/hosts" : undefined, {
    everyMs: LIVE_MS,
  });
  // Only operators get this. Others see no disks.
  const nodes = useLoad<StoreNode[]>("/v1/store/nodes", { everyMs: DISKS_MS }).data;
  if (!overview.is_in_cluster) {
    const { host: name, living: sandboxes } = overview;
    const host = { id: "", name, addr: "no cluster", state: "active", memory_bytes: 0, sandboxes };
    return (
      <section class="hosts" aria-label="Hosts">
        <div class="card host">
          <Tile host={host} node={nodes?.length === 1 ? nodes[0] : undefined} />
        </div>
      </section>
    );
  }
  return (
    <Await loaded={hosts}>
      {(all) => (
        <section class="hosts" aria-label="Hosts">
          {all
            .filter((host) => host.state !== "removed")
            .map((host) => (
              <button
                type="button"
                key={host.id}
                class={`card host ${host.state === "lost" ? "lost" : ""}`}
                aria-pressed={host.name === chosen}
                onClick={() => adjust({ host: host.name === chosen ? "" : host.name, skip: "" })}
              >
                <Tile host={host} node={nodes?.find((node) => node.addr === host.addr)} />
              </button>
            ))}
        </section>
      )}
    </Await>
  );
}

function Tile({ host, node }: { host: Omit<Host, "is_this" | "kernel">; node?: StoreNode }) {
  const free = host.state === "lost" ? undefined : (node?.free_bytes ?? undefined);
  const facts = [
    host.memory_bytes > 0 && `${formatBytes(host.memory_bytes)} memory`,
    host.memory && `${formatBytes(host.memory.used_bytes)} used`,
    host.memory && `${formatBytes(host.memory.free_bytes)} free`,
    host.memory?.waiting && `${host.memory.waiting} waiting`,
    free !== undefined && `${formatBytes(free)} disk free`,
  ];
  return (
    <>
      <span class="spread">
        <span>
          <strong>{host.name}</strong> <small>{host.addr}</small>
        </span>
        <Status tone={TONES[host.state] ?? "warning"}>{host.state}</Status>
      </span>
      <span class="dots">
        {Array.from({ length: Math.min(host.sandboxes, MAX_DOTS) }, (_, at) => (
          <i key={at} />
        ))}
        <span>{count(host.sandboxes, "sandbox", "sandboxes")}</span>
      </span>
      <small class="amounts">
        {facts.filter(Boolean).map((fact) => (
          <span key={fact}>{fact}</span>
        ))}
      </small>
    </>
  );
}
