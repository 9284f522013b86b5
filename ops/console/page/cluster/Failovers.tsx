// The failovers of the last hour, from the event log, while they happen.

import { useEvents } from "../api/events";
import type { LoggedEvent } from "../api/types";
import { formatTime, TIME_UNITS } from "../shared/format";
import { Card, Notice, Sentence, Status } from "../shared/parts";
import { linkSandbox } from "../shared/route";
import { Steps } from "../shared/Steps";

const MAX_FAILOVERS = 5;

export function Failovers() {
  // Each failover has an event at its start and one at its end.
  const events = useEvents({ kind: "failover", limit: 2 * MAX_FAILOVERS }).data?.events ?? [];
  const recent = events.filter((event) => Date.now() - event.time_ms < TIME_UNITS.h);
  const newest = [...new Map(recent.map((event) => [event.sandbox_id, event])).values()];
  if (newest.length === 0) return null;
  newest.sort((a, b) => b.seq - a.seq);
  return (
    <Card title="Failovers" aside={<small>the newest, timed from the choice of a new host</small>}>
      <ol class="failovers">
        {newest.slice(0, MAX_FAILOVERS).map((event) => (
          <li key={event.sandbox_id}>
            <div>
              <a href={linkSandbox(event.sandbox ?? "")}>{event.sandbox}</a>
              <small>
                {event.details?.from} → {event.host} · {formatTime(event.time_ms)}
              </small>
            </div>
            <Progress event={event} />
          </li>
        ))}
      </ol>
    </Card>
  );
}

function Progress({ event }: { event: LoggedEvent }) {
  const { turn, processes_lost, went_back, error } = event.details ?? {};
  if (event.kind === "failover.started") {
    return (
      <>
        <div class="bar under-way" />
        <Status tone="warning">restoring</Status>
      </>
    );
  }
  if (event.kind !== "failover.finished") {
    return (
      <>
        <div>
          <Sentence text={error ?? event.message} />
        </div>
        <Status tone="critical">failed</Status>
      </>
    );
  }
  return (
    <>
      <div>
        <Steps steps={event.steps ?? []} />
        {processes_lost && (
          <Notice tone="warning" text={`Without its processes: ${processes_lost}`} />
        )}
        {went_back && <Notice tone="warning" text={`Later turns are lost: ${went_back}`} />}
      </div>
      <Status tone={processes_lost || went_back ? "warning" : "good"}>back at turn {turn}</Status>
    </>
  );
}
