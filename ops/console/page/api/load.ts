// The hook by which views read the API, and keep what they show current.

import { useEffect, useRef, useState } from "preact/hooks";
import { type ApiError, DENIED, get, toApiError } from "./client";

/** The pause between two readings of a live view. */
export const LIVE_MS = 1500;
const RETRY_MS = 3000;
/** Longer than a host waits for the holder of a sandbox. */
const TIME_LIMIT_MS = 20_000;

export interface Loaded<T> {
  data?: T;
  /** With `data`: the newest reading failed, and the data is older. */
  error?: ApiError;
  /** With `keep`: this is still the result of the previous path. */
  isPrevious?: boolean;
}

interface Options<T> {
  everyMs?: number;
  /** Shows the data of the previous path until the new one arrives. */
  keep?: boolean;
  /** A new value causes a reading. */
  version?: unknown;
  /** A cheaper way to repeat a reading that has succeeded. */
  update?: (known: T, read: (path: string) => Promise<T>) => Promise<T>;
}

/** Reads a path, unless it is undefined. A hidden page repeats nothing. */
export function useLoad<T>(path: string | undefined, options: Options<T> = {}): Loaded<T> {
  const { everyMs, keep, version } = options;
  const [state, setState] = useState<Loaded<T> & { path?: string }>({});
  const update = useRef(options.update);
  update.current = options.update;
  useEffect(() => {
    void version;
    if (path === undefined) return;
    let isOver = false;
    let timer: number | undefined;
    let request: AbortController | undefined;
    const repeat = (ms: number, known?: T) => {
      timer = setTimeout(() => (document.hidden ? repeat(ms, known) : read(known)), ms);
    };
    const read = async (known?: T) => {
      const own = new AbortController();
      request = own;
      const limit = setTimeout(() => own.abort(), TIME_LIMIT_MS);
      try {
        const ask = (path: string) => get<T>(path, own.signal);
        const data = await (known && update.current ? update.current(known, ask) : ask(path));
        if (isOver) return;
        setState({ path, data });
        if (everyMs) repeat(everyMs, data);
      } catch (thrown) {
        if (isOver) return;
        const error = toApiError(thrown);
        setState((old) => ({ path, error, data: old.path === path ? old.data : undefined }));
        const mayPass = error.status === 0 || error.status >= 500;
        if (mayPass || (everyMs && error.status !== DENIED)) repeat(everyMs ?? RETRY_MS);
      } finally {
        clearTimeout(limit);
      }
    };
    void read();
    return () => {
      isOver = true;
      clearTimeout(timer);
      request?.abort();
    };
  }, [path, everyMs, version]);
  if (state.path === path) return state;
  return keep ? { ...state, isPrevious: true } : {};
}
