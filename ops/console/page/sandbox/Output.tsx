// The journaled output of a command, in pages.

import { useState } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { OutputPage, Sandbox, StreamPage, Turn } from "../api/types";
import { decodeBytes, formatBytes, revealOutput } from "../shared/format";
import { Await, Empty, Notice, Pager } from "../shared/parts";

const PAGE_BYTES = 32 << 10;
/** A character of UTF-8 has at most this many bytes after its first. */
const OVERLAP = 3;

export function Output({ sandbox, turn }: { sandbox: Sandbox; turn: Turn }) {
  const [skip, setSkip] = useState(0);
  const path = sandboxPath(sandbox.id, `/turns/${turn.turn}/output`, {
    skip,
    limit: PAGE_BYTES + OVERLAP,
  });
  const page = useLoad<OutputPage>(turn.status === null ? undefined : path);
  if (turn.status === null) return <Empty>This turn ran no command.</Empty>;
  return (
    <Await loaded={page}>
      {({ stdout, stderr, truncated }) => {
        const total = Math.max(stdout.total_bytes, stderr.total_bytes);
        const shown = Math.min(PAGE_BYTES, total - skip);
        return (
          <>
            {truncated && <Notice tone="warning" text="The journal lacks a part of this output." />}
            {total === 0 && <Empty>The command printed nothing.</Empty>}
            <Stream name="stdout" page={stdout} isFirst={skip === 0} />
            <Stream name="stderr" page={stderr} isFirst={skip === 0} />
            <Pager
              what="bytes"
              skip={skip}
              size={PAGE_BYTES}
              shown={shown}
              total={total}
              onSkip={setSkip}
            />
          </>
        );
      }}
    </Await>
  );
}

function Stream({ name, page, isFirst }: { name: string; page: StreamPage; isFirst: boolean }) {
  if (page.data === "") return null;
  return (
    <div class={`listing ${name}`}>
      <h3>
        {name} <small>{formatBytes(page.total_bytes)}</small>
      </h3>
      <pre>{revealOutput(decodePage(page.data, isFirst))}</pre>
    </div>
  );
}

/** Decodes the characters that begin within the page. */
function decodePage(base64: string, isFirst: boolean): string {
  const bytes = decodeBytes(base64);
  const findStart = (from: number) => {
    let at = from;
    while (at < from + OVERLAP && (bytes[at] ?? 0) >> 6 === 0b10) at++;
    return at;
  };
  return new TextDecoder().decode(
    bytes.subarray(isFirst ? 0 : findStart(0), findStart(PAGE_BYTES)),
  );
}
