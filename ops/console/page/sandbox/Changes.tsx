// The paths that differ between two turns. Each file opens to its lines.

import { useState } from "preact/hooks";
import { sandboxPath } from "../api/client";
import { useLoad } from "../api/load";
import type { ChangedPath, ChangePage, PathVersion, Sandbox } from "../api/types";
import { formatBytes, reveal } from "../shared/format";
import { Await, Empty, Pager } from "../shared/parts";
import { Compare, type Comparison, chooseFrom } from "./Compare";
import { Lines } from "./Lines";

const PAGE_SIZE = 40;
/** The number of files that are open at first. */
const OPEN_FILES = 2;
const SIGNS = { added: "A", removed: "D", modified: "M", metadata: "P" };

export function Changes(comparison: Comparison) {
  const [skip, setSkip] = useState(0);
  const { sandbox, to } = comparison;
  const from = chooseFrom(comparison);
  const range = { from: `@${from}`, to: `@${to}`, skip, limit: PAGE_SIZE };
  const page = useLoad<ChangePage>(sandboxPath(sandbox.id, "/changes", range));
  return (
    <>
      <Compare {...comparison}>
        {page.data?.processes_differ && <small class="last">Processes differ too</small>}
      </Compare>
      <Await loaded={page}>
        {(page) => {
          const open = page.paths.filter(hasLines).slice(0, OPEN_FILES);
          const shown = page.paths.length;
          const total = page.has_more ? undefined : skip + shown;
          return (
            <>
              {shown === 0 && <Empty>No file differs.</Empty>}
              {page.paths.map((path) => (
                <Path
                  key={path.path}
                  sandbox={sandbox}
                  page={page}
                  changed={path}
                  opens={open.includes(path)}
                />
              ))}
              <Pager
                what="paths"
                skip={skip}
                size={PAGE_SIZE}
                shown={shown}
                total={total}
                onSkip={setSkip}
              />
            </>
          );
        }}
      </Await>
    </>
  );
}

function hasLines({ change, before, after }: ChangedPath): boolean {
  return change !== "metadata" && Boolean(before?.bytes || after?.bytes);
}

interface PathProps {
  sandbox: Sandbox;
  page: ChangePage;
  changed: ChangedPath;
  opens: boolean;
}

function Path({ sandbox, page, changed, opens }: PathProps) {
  const [isOpen, setOpen] = useState(opens);
  const { path, change, before, after } = changed;
  const slash = (after ?? before)?.kind === "directory" ? "/" : "";
  return (
    <div class="path">
      <button
        type="button"
        disabled={!hasLines(changed)}
        aria-expanded={hasLines(changed) ? isOpen : undefined}
        onClick={() => setOpen(!isOpen)}
      >
        <abbr class={change} title={change}>
          {SIGNS[change]}
        </abbr>
        <code>{path === "." ? "/" : `/${reveal(path)}${slash}`}</code>
        <small>{describeVersions(changed)}</small>
      </button>
      {isOpen && <Lines sandbox={sandbox.id} from={page.from} to={page.to} path={path} />}
    </div>
  );
}

function describeVersions({ change, before, after }: ChangedPath): string {
  const aspects = (version: PathVersion) => [
    version.kind,
    `mode ${version.mode.toString(8)}`,
    `owner ${version.uid}:${version.gid}`,
    formatBytes(version.bytes),
  ];
  if (!before || !after) {
    const only = before ?? after;
    if (only?.kind === "file") return formatBytes(only.bytes);
    return only?.kind ?? "";
  }
  const [old, now] = [aspects(before), aspects(after)];
  const differences = old.flatMap((text, at) => (text === now[at] ? [] : `${text} → ${now[at]}`));
  return (
    differences.join(", ") || (change === "metadata" ? "attributes" : formatBytes(after.bytes))
  );
}
