// Requests to the outside: those of a turn, and the writes that wait for a decision.

import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { Sandbox, Turn, Write } from "../api/types";
import { reveal } from "../shared/format";
import { Await, Notice } from "../shared/parts";

export function Requests({ sandbox, turn }: { sandbox: Sandbox; turn: Turn }) {
  const ledger = useLoad<Write[]>(sandboxPath(sandbox.id, "/writes"));
  const isOwn = (write: Write) =>
    write.after_turn + 1 === turn.turn || write.commands.includes(turn.key);
  return (
    <>
      {turn.egress?.map((note) => (
        <Notice key={note} tone="warning" text={note} />
      ))}
      <Await loaded={ledger}>
        {(writes) => (
          <div class="listing">
            <h3>Recorded writes</h3>
            <pre>{reveal(writes.filter(isOwn).map(describeWrite).join("\n")) || "None"}</pre>
          </div>
        )}
      </Await>
    </>
  );
}

export function WaitingWrites({ sandbox }: { sandbox: Sandbox }) {
  return (
    <>
      {sandbox.waiting_writes?.map((write) => (
        <Notice
          key={write.number}
          tone="warning"
          text={
            `Write ${write.number} (${describeRequest(write)}) waits for a decision: ` +
            `${write.waiting}. Run \`tidepool write resolve ${sandbox.name} ${write.number} ` +
            "--as done` or `--as repeat`."
          }
        />
      ))}
    </>
  );
}

function describeRequest({ method, host, port, path, summary }: Write): string {
  return `${method} ${host}:${port}${path} ${summary ?? ""}`.trimEnd();
}

function describeWrite(write: Write): string {
  const outcome = write.status ?? write.state.replace("_", " ");
  return `${write.number}  ${describeRequest(write)}  ${outcome}${write.waiting ? ", waiting" : ""}`;
}
