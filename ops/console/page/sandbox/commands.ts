// Turns the recorded line of a command into the text that its user knows.

import { reveal } from "../shared/format";

/** The command of a turn that saves the work of background processes. */
export const IDLE = "(idle)";
const SHELL = /^(\[[^\]]+\] )?(?:\S*\/)?(?:ba)?sh -l?c /;
/** One piece of a shell's word. The host cuts a long line, so the last quote may be missing. */
const PIECE = /'([^']*)(?:'|$)|"((?:[^"\\]|\\.)*)(?:"|$)|([^\s'"\\]+)/gsy;
const TOOL = "/.tidepool/init files ";
const TOOL_WORK: [RegExp, string][] = [
  [/^listen (\d+)$/, "ssh -R, port $1"],
  [/^sftp$/, "SFTP session"],
  [/^stat \/$/, "files changed over SFTP"],
];

/** Leaves out the shell around a script, and names the work of Tidepool's own tool. */
export function describeCommand(line: string): string {
  if (line === IDLE) return "(background work saved)";
  if (line.startsWith(TOOL)) {
    const work = line.slice(TOOL.length);
    const known = TOOL_WORK.find(([pattern]) => pattern.test(work));
    return reveal(`(${known ? work.replace(...known) : work})`);
  }
  const [shell, service = ""] = line.match(SHELL) ?? [];
  const script = shell && unquoteWord(line.slice(shell.length));
  return reveal(script ? service + script : line);
}

/** Returns undefined unless the text is exactly one word. */
function unquoteWord(text: string): string | undefined {
  const pieces = [...text.matchAll(PIECE)];
  if (pieces.map(([whole]) => whole).join("") !== text) return undefined;
  return pieces
    .map(([, single, double, bare]) => single ?? double?.replace(/\\(["\\$`])/g, "$1") ?? bare)
    .join("");
}
