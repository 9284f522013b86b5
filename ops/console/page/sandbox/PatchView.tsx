// The patch between two turns: a preview, and the whole patch as a download.

import { useState } from "preact/hooks";
import { get, sandboxPath, toApiError } from "../api/client";
import { type Loaded, useLoad } from "../api/load";
import type { Patch } from "../api/types";
import { reveal } from "../shared/format";
import { Await, Empty, Notice } from "../shared/parts";
import { adjust } from "../shared/route";
import { Compare, type Comparison, chooseFrom } from "./Compare";
import { PatchFiles } from "./PatchFiles";

const PREVIEW_BYTES = 128 << 10;
const MAX_NAMED_PATHS = 10;
const DOWNLOAD_MS = 120_000;

type PatchRange = Comparison & { dir?: string };

/** The request always names `to`. Without it, looking at a sandbox would take a checkpoint. */
function buildQuery(range: PatchRange) {
  return { from: `@${chooseFrom(range)}`, to: `@${range.to}`, dir: range.dir };
}

export function usePatchPreview(range: PatchRange): Loaded<Patch> {
  const query = { ...buildQuery(range), binary: "false", max_bytes: PREVIEW_BYTES };
  return useLoad<Patch>(sandboxPath(range.sandbox.id, "/patch", query), { keep: true });
}

export function TurnPatch(range: PatchRange) {
  return <PatchView {...range} preview={usePatchPreview(range)} />;
}

export function PatchView({ preview, ...range }: PatchRange & { preview: Loaded<Patch> }) {
  const { sandbox, to, dir } = range;
  const [warning, setWarning] = useState<string>();
  const download = async () => {
    try {
      const path = sandboxPath(sandbox.id, "/patch", buildQuery(range));
      const patch = await get<Patch>(path, AbortSignal.timeout(DOWNLOAD_MS));
      saveFile(`${sandbox.name}-${chooseFrom(range)}-${to}.patch`, patch.text);
      setWarning(describeLeftOut("The download", patch));
    } catch (error) {
      setWarning(toApiError(error).message);
    }
  };
  return (
    <>
      <Compare {...range}>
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
      {patch.text && <PatchFiles text={patch.text} />}
      {leftOut && (
        <details class="left-out">
          <summary>Some paths are not shown</summary>
          {reveal(leftOut)}
        </details>
      )}
    </>
  );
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
