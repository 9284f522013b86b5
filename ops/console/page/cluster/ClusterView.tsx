// The cluster: conditions, totals, hosts, failovers, sandboxes, teams and events.

import { addQuery } from "../api/client";
import { LIVE_MS, useLoad } from "../api/load";
import type { Overview } from "../api/types";
import { Events } from "../shared/Events";
import { formatBytes, formatNumber, percent } from "../shared/format";
import { Sentence, Status } from "../shared/parts";
import { type Route, readNumber } from "../shared/route";
import { Failovers } from "./Failovers";
import { Hosts } from "./Hosts";
import type { Problem } from "./problems";
import { PAGE_SIZE, Sandboxes } from "./Sandboxes";
import { Teams } from "./Teams";

interface Props {
  parameters: Route["parameters"];
  problems: Problem[];
  /** The caller's team. A team sees no hosts. */
  team?: string;
}

export function ClusterView({ parameters, problems, team }: Props) {
  const isMember = team !== undefined;
  const { search, host } = parameters;
  const skip = readNumber(parameters.skip) ?? 0;
  const path = addQuery("/v1/overview", { search, host, skip, limit: PAGE_SIZE });
  const overview = useLoad<Overview>(path, { everyMs: LIVE_MS, keep: true });
  return (
    <>
      <h1 class="unseen">Cluster</h1>
      {problems.length > 0 && <Conditions problems={problems} />}
      <div class="columns cluster">
        <div class="stack">
          {overview.data && !isMember && <Hosts overview={overview.data} chosen={host} />}
          <Failovers />
          <Sandboxes overview={overview} search={search} host={host} skip={skip} />
          <Teams own={team} />
        </div>
        <div class="stack">
          {overview.data && <Storage overview={overview.data} isMember={isMember} />}
          <Events limit={12} />
        </div>
      </div>
    </>
  );
}

function Conditions({ problems }: { problems: Problem[] }) {
  return (
    <ul class="card conditions" aria-label="Conditions">
      {problems.map(({ kind, subject, severity, message, remedy, effects }) => (
        <li key={`${kind} ${subject} ${message}`} class={severity}>
          <Status tone={severity}>{severity}</Status>
          <strong>
            <Sentence text={message} />
          </strong>
          {effects.length > 0 && (
            <span>
              as a result, <Sentence text={effects.map(({ message }) => message).join(", and ")} />
            </span>
          )}
          <span>
            <Sentence text={remedy} />
          </span>
        </li>
      ))}
    </ul>
  );
}

function Storage({ overview, isMember }: { overview: Overview; isMember: boolean }) {
  const { logical_bytes: logical, stored_bytes: stored } = overview;
  const largest = Math.max(logical, stored);
  const rows: [string, number, string][] = [
    ["Logical", logical, "The living sandboxes with their images, if they shared nothing"],
    [
      "Stored",
      stored,
      isMember
        ? "The team's images and newest checkpoints"
        : "One replica of all images and checkpoints",
    ],
  ];
  return (
    <section class="card storage" aria-label="Storage">
      <header>
        <h2>Storage</h2>
        {!isMember && stored > 0 && logical > stored && (
          <span class="ratio">
            {formatNumber(Math.round((10 * logical) / stored) / 10)}× smaller
          </span>
        )}
      </header>
      {rows.map(([name, bytes, meaning]) => (
        <div key={name} class={`meter ${name.toLowerCase()}`} title={meaning}>
          <span>{name}</span>
          <div class="bar">
            <i style={{ width: percent(bytes, largest) }} />
          </div>
          <b>{formatBytes(bytes)}</b>
        </div>
      ))}
    </section>
  );
}
