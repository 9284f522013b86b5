// The text of a patch, as one section for each file.

import { useMemo, useState } from "preact/hooks";
import { formatNumber, reveal } from "../shared/format";

const HEADER = "diff --git ";
/** A longer file is closed at first, so that it does not hide the other files. */
const OPEN_LINES = 120;
const CLASSES: Record<string, string> = { "+": "added", "-": "removed", "@": "gap" };

export function PatchFiles({ text }: { text: string }) {
  const files = useMemo(() => text.split(`\n${HEADER}`).map(parseFile), [text]);
  return (
    <div class="patch">
      {files.map((file) => (
        <FileSection key={`${file.path} ${file.remark}`} {...file} />
      ))}
    </div>
  );
}

interface PatchedFile {
  path: string;
  /** Git's lines about the file's creation, removal or mode. */
  remark: string;
  lines: string[];
}

function parseFile(text: string, position: number): PatchedFile {
  const [names = "", ...rest] = text.slice(position ? 0 : HEADER.length).split("\n");
  const start = rest.findIndex((line) => line.startsWith("@@"));
  const remarks = rest.filter((line) => /^(new|old|deleted) /.test(line));
  return {
    path: names.match(/^"?a\/(.*)"? "?b\/\1"?$/s)?.[1]?.replace(/"$/, "") ?? names,
    remark: remarks.join(", ").replace("file mode 100644", "file"),
    lines: start < 0 ? [] : rest.slice(start).filter(Boolean),
  };
}

function FileSection({ path, remark, lines }: PatchedFile) {
  const [isOpen, setOpen] = useState(lines.length <= OPEN_LINES);
  const tally = (sign: string) => formatNumber(lines.filter((line) => line[0] === sign).length);
  return (
    <div class="path">
      <button type="button" aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
        <code>{reveal(path)}</code>
        <small>{remark}</small>
        <b class="added">+{tally("+")}</b>
        <b class="removed">−{tally("-")}</b>
      </button>
      {isOpen && (
        <pre>
          {lines.map((line, at) => (
            <span key={at} class={CLASSES[line.charAt(0)]}>
              {reveal(line)}
            </span>
          ))}
        </pre>
      )}
    </div>
  );
}
