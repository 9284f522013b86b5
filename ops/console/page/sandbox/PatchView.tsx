// The patch between two turns: a preview, and the whole patch as a download.

import { useState } from "preact/hooks";
import { get, sandboxPath, toApiError } from "../api/client";
import { useLoad } from "../api/load";
import type { Patch } from "../api/types";
import { reveal } from "../shared/format";
import { Await, Empty, Notice } from "../shared/parts";
import { adjust } from "../shared/route";
import { Compare, type Comparison, chooseFrom } from "./Compare";

const PREVIEW_BYTES = 128 << 10;
const MAX_NAMED_PATHS = 10;
const DOWNLOAD_MS = 120_000;

export function PatchView({ dir, ...comparison }: Comparison & { dir?: string }) {
  const { sandbox, to } = comparison;
  const from = chooseFrom(comparison);
  const query = { from: `@${from}`, to: `@${to}`, dir };
  const preview = useLoad<Patch>(
    sandboxPath(sandbox.id, "/patch", { ...query, binary: "false", max_bytes: PREVIEW_BYTES }),
  );
  const [warning, setWarning] = useState<string>();
  const download = async () => {
    try {
      const path = sandboxPath(sandbox.id, "/patch", query);
      const patch = await get<Patch>(path, AbortSignal.timeout(DOWNLOAD_MS));
      saveFile(`${sandbox.name}-${from}-${to}.patch`, patch.text);
      setWarning(describeLeftOut("The download", patch));
    } catch (error) {
      setWarning(toApiError(error).message);
    }
  };
  return (
    <>
      <Compare {...comparison}>
        <label class="last">
          Directory{" "}
          <input
            class="wide"
            placeholder="/"
            defaultValue={dir}
            onChange={(event) => adjust({ dir: event.currentTarget.value })}
          />
        </label>
        <button type="button" onClick={download}>
          Download
        </button>
      </Compare>
      {warning && <Notice tone="warning" text={warning} />}
      <Await loaded={preview}>{(patch) => <Preview patch={patch} />}</Await>
    </>
  );
}

function Preview({ patch }: { patch: Patch }) {
  const leftOut = describeLeftOut("This preview", patch);
  if (patch.text === "" && !leftOut) return <Empty>No file differs.</Empty>;
  return (
    <>
      {leftOut && <Notice tone="idle" text={leftOut} />}
      <div class="listing patch">
        <pre>
          {patch.text.split(/(?<=\n)/).map((line, at) => (
            <span key={at} class={classifyLine(line)}>
              {reveal(line)}
            </span>
          ))}
        </pre>
      </div>
    </>
  );
}

function classifyLine(line: string): string | undefined {
  if (line.startsWith("diff ")) return "file";
  if (line.startsWith("+")) return "added";
  return line.startsWith("-") ? "removed" : undefined;
}

function describeLeftOut(subject: string, { left_out }: Patch): string | undefined {
  if (left_out.length === 0) return undefined;
  const named = left_out
    .slice(0, MAX_NAMED_PATHS)
    .map(({ path, reason }) => `${path} (${reason.replaceAll("_", " ")})`);
  const more = left_out.length > named.length ? " and more" : "";
  return `${subject} leaves out ${named.join(", ")}${more}.`;
}

/** The type keeps a browser from ever showing the text as a page. */
function saveFile(name: string, text: string): void {
  const href = URL.createObjectURL(new Blob([text], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
}
