// What the views of turns share: their pages, their selection, and their descriptions.

import type { Turn } from "../api/types";
import { reveal } from "../shared/format";

export const PAGE_SIZE = 50;

export interface Selection {
  chosen: number;
  /** The turn with which the chosen one is compared, if it is not the one before. */
  base?: number;
  onChoose: (turn: number) => void;
}

/** Finds the page around a turn. Only the newest page moves as turns arrive. */
export function choosePage(chosen: number, newest: number): { first: number; last: number } {
  const last = chosen > newest - PAGE_SIZE ? newest : Math.ceil(chosen / PAGE_SIZE) * PAGE_SIZE;
  return { first: Math.max(last - PAGE_SIZE + 1, 1), last };
}

export function describeStatus({ status }: Turn): string | undefined {
  if (!status) return undefined;
  if (status === "timed_out") return "timed out";
  return "code" in status ? `exit ${status.code}` : `signal ${status.signal}`;
}

export function hasFailed(turn: Turn): boolean {
  return Boolean(turn.status) && describeStatus(turn) !== "exit 0";
}

/** Leaves out the shell and the quotes around a script, which are the same in most turns. */
export function shortenCommand(command: string): string {
  const script = command.replace(/^(?:\S*\/)?(?:ba)?sh -l?c /, "");
  return reveal(script === command ? command : script.replace(/^'([^']*)'$/, "$1"));
}
