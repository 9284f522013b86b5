// What the views of turns share: their pages, their selection, and their descriptions.

import type { Turn } from "../api/types";
import type { Tone } from "../shared/parts";
import { adjust } from "../shared/route";

export const PAGE_SIZE = 50;
/** The value of the parameter `turn` that follows the newest turn. */
export const NEWEST = "newest";
const SIGHUP = 1;

export interface Selection {
  /** Absent while the page shows the whole work. */
  chosen?: number;
  /** The turn with which the chosen one is compared, if it is not the one before. */
  base?: number;
  onChoose: (turn: number) => void;
}

export function showWholeWork(): void {
  adjust({ turn: "", from: "", tab: "" });
}

/** Finds the page around a turn. Only the newest page moves as turns arrive. */
export function choosePage(chosen: number, newest: number): { first: number; last: number } {
  const last = chosen > newest - PAGE_SIZE ? newest : Math.ceil(chosen / PAGE_SIZE) * PAGE_SIZE;
  return { first: Math.max(last - PAGE_SIZE + 1, 1), last };
}

/** Tells how a turn's command has ended. A turn without a command has no text. */
export function describeResult({ status, key }: Turn): { tone: Tone; text?: string } {
  if (!status) return { tone: "idle" };
  if (status === "timed_out") return { tone: "critical", text: "timed out" };
  if ("code" in status)
    return { tone: status.code ? "critical" : "good", text: `exit ${status.code}` };
  // This signal is the normal end of `ssh -R`, and of any session whose client has left.
  if (status.signal === SIGHUP && key.startsWith("ssh-"))
    return { tone: "idle", text: "disconnected" };
  return { tone: "critical", text: `signal ${status.signal}` };
}

export function measureMillis({ started_ms, ended_ms }: Turn): number {
  return Math.max(ended_ms - started_ms, 0);
}
