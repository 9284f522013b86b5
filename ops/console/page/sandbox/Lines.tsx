// The changed lines of one file.

import { Fragment } from "preact";
import { useState } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { DiffLine, LinePage } from "../api/types";
import { reveal } from "../shared/format";
import { Await, Empty, Pager } from "../shared/parts";

const PAGE_SIZE = 120;
const REASONS = { binary: "A binary file.", too_large: "Too large to compare: over 2 MiB." };

interface Props {
  sandbox: string;
  from: string;
  to: string;
  path: string;
}

export function Lines({ sandbox, ...file }: Props) {
  const [skip, setSkip] = useState(0);
  const path = sandboxPath(sandbox, "/changes/lines", { ...file, skip, limit: PAGE_SIZE });
  const page = useLoad<LinePage>(path, { keep: true });
  return (
    <Await loaded={page}>
      {({ lines, total, not_compared }) =>
        not_compared ? (
          <Empty>{REASONS[not_compared]}</Empty>
        ) : (
          <>
            <table class="lines">
              <tbody>
                {lines.map((line, at) => (
                  <Fragment key={`${line.before} ${line.after}`}>
                    {followsGap(line, lines[at - 1]) && (
                      <tr class="gap">
                        <td colSpan={4}>⋯</td>
                      </tr>
                    )}
                    <Line line={line} />
                  </Fragment>
                ))}
              </tbody>
            </table>
            <Pager
              what="lines"
              skip={skip}
              size={PAGE_SIZE}
              shown={lines.length}
              total={total}
              onSkip={setSkip}
            />
          </>
        )
      }
    </Await>
  );
}

/** Lines are left out only between two lines of context. */
function followsGap(line: DiffLine, previous: DiffLine | undefined): boolean {
  return Boolean(line.before && previous?.before && line.before > previous.before + 1);
}

function Line({ line: { before, after, text, is_cut } }: { line: DiffLine }) {
  const [change, sign] = !before ? ["added", "+"] : !after ? ["removed", "−"] : ["", ""];
  const remark = is_cut ? "the line goes on" : !text.endsWith("\n") && "no line feed";
  return (
    <tr class={change}>
      <td>{before}</td>
      <td>{after}</td>
      <td>{sign}</td>
      <td>
        {reveal(text.replace(/\n$/, ""))}
        {remark && <small>{remark}</small>}
      </td>
    </tr>
  );
}
