// Keyboard shortcuts.

import { useLayoutEffect, useRef } from "preact/hooks";

/** Binds keys while a view is shown. They rest during typing, and while a dialog is open. */
export function useKeys(actions: Record<string, () => void>): void {
  const newest = useRef(actions);
  newest.current = actions;
  useLayoutEffect(() => {
    const handle = (event: KeyboardEvent) => {
      if (event.ctrlKey || event.metaKey || document.querySelector("dialog[open]")) return;
      const field = (event.target as Element).closest<HTMLElement>("input, select");
      if (field && event.key === "Escape") field.blur();
      const action = newest.current[event.key];
      if (field || !action || (event.altKey && event.key.length > 1)) return;
      event.preventDefault();
      action();
    };
    addEventListener("keydown", handle);
    return () => removeEventListener("keydown", handle);
  }, []);
}

/** Moves the focus among the elements that a selector finds. */
export function moveFocus(selector: string, step: number): void {
  const all = [...document.querySelectorAll<HTMLElement>(selector)];
  const next = all.indexOf(document.activeElement as HTMLElement) + step;
  all[Math.max(0, Math.min(next, all.length - 1))]?.focus();
}
