// The newest entries of the event log, of the cluster or of one sandbox.

import { useState } from "preact/hooks";
import { useEvents } from "../api/events";
import type { LoggedEvent } from "../api/types";
import { formatTime } from "./format";
import { Await, Card, Empty, Sentence, Status, type Tone } from "./parts";

function chooseTone({ kind, details }: LoggedEvent): Tone {
  if (/\.(lost|failed|stranded|died)$/.test(kind)) return "critical";
  if (kind === "failover.started" || details?.masked === "true") return "warning";
  return /\.(finished|returned|joined)$/.test(kind) ? "good" : "idle";
}

export function Events({ sandbox, limit }: { sandbox?: string; limit: number }) {
  const [before, setBefore] = useState<number>();
  const page = useEvents({ sandbox, limit, before });
  const older = page.data?.next_before ?? undefined;
  const pager = (
    <nav class="pager" aria-label="Pages of events">
      <button type="button" disabled={before === undefined} onClick={() => setBefore(undefined)}>
        Newest
      </button>
      <button type="button" disabled={older === undefined} onClick={() => setBefore(older)}>
        Older
      </button>
    </nav>
  );
  return (
    <Card title="Events" aside={(older ?? before) !== undefined && pager}>
      <Await loaded={page}>
        {({ events }) =>
          events.length === 0 ? (
            <Empty>No events.</Empty>
          ) : (
            <ol class="events">
              {events.toReversed().map((event) => (
                <li key={event.seq}>
                  <Status tone={chooseTone(event)}>
                    <span>
                      {!sandbox && event.kind.startsWith("incident.") && `${event.sandbox}: `}
                      <Sentence text={event.message} />
                      {event.actor !== "tidepool" && <small> {event.actor}</small>}
                    </span>
                  </Status>
                  <time>{formatTime(event.time_ms)}</time>
                </li>
              ))}
            </ol>
          )
        }
      </Await>
    </Card>
  );
}
