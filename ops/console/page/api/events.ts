// Reads the event log.

import { addQuery } from "./client";
import { LIVE_MS, type Loaded, useLoad } from "./load";
import type { EventPage } from "./types";

type Choice = { limit: number; kind?: string; sandbox?: string; before?: number };

/** Reads a page, and keeps it current unless it has `before`. */
export function useEvents(choice: Choice): Loaded<EventPage> {
  const path = addQuery("/v1/events", choice);
  return useLoad<EventPage>(path, {
    keep: true,
    everyMs: choice.before === undefined ? LIVE_MS : undefined,
    // A filter may have to search the whole log. This searches only its new part.
    update: async (known, read) => {
      const news = await read(
        addQuery("/v1/events", { ...choice, limit: 1, after: known.next_after }),
      );
      return news.events.length > 0 ? read(path) : { ...known, next_after: news.next_after };
    },
  });
}
