// A turn's requests to the outside: the refused ones, and its entries of the ledger.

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

function describeWrite({ number, method, host, port, path, state, status }: Write): string {
  return `${number}  ${method} ${host}:${port}${path}  ${status ?? state.replace("_", " ")}`;
}
