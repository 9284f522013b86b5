// The place in the console, kept in the fragment of the address. A place never causes an action.

import { useEffect, useState } from "preact/hooks";
import { addQuery, type Parameters } from "../api/client";

export interface Route {
  view: string;
  parameters: Record<string, string | undefined>;
}

function readRoute(): Route {
  const [view = "", query] = location.hash.replace(/^#\/?/, "").split("?", 2);
  return { view, parameters: Object.fromEntries(new URLSearchParams(query)) };
}

export function useRoute(): Route {
  const [route, setRoute] = useState(readRoute);
  useEffect(() => {
    const update = () => setRoute(readRoute());
    addEventListener("hashchange", update);
    update();
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}

export function link(view: string, parameters: Parameters = {}): string {
  return addQuery(`#/${view}`, parameters);
}

export function linkSandbox(name: string, turn?: number): string {
  return link("sandbox", { name, turn });
}

/** Changes parameters of the present view, without an entry in the history. */
export function adjust(changes: Parameters): void {
  const { view, parameters } = readRoute();
  history.replaceState(null, "", link(view, { ...parameters, ...changes }));
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function readNumber(text: string | undefined): number | undefined {
  return text && /^\d{1,15}$/.test(text) ? Number(text) : undefined;
}
