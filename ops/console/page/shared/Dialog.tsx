// Modal dialogs. Every change of the cluster passes through one.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { toApiError } from "../api/client";
import { Notice } from "./parts";

interface Props {
  title: string;
  /** Without an action, the dialog only informs. */
  action?: { label: string; isRisky?: boolean; run: () => Promise<void> };
  onClose: () => void;
  children: ComponentChildren;
}

export function Dialog({ title, action, onClose, children }: Props) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [isBusy, setBusy] = useState(false);
  const [failure, setFailure] = useState<string>();
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const submit = async (event: Event) => {
    event.preventDefault();
    if (isBusy) return;
    setBusy(true);
    setFailure(undefined);
    try {
      await action?.run();
      dialog.current?.close();
    } catch (error) {
      setFailure(toApiError(error).message);
    }
    setBusy(false);
  };
  return (
    <dialog
      ref={dialog}
      aria-label={title}
      onClose={onClose}
      onCancel={(event) => isBusy && event.preventDefault()}
    >
      <form onSubmit={submit}>
        <h2>{title}</h2>
        {children}
        {failure && <Notice tone="critical" text={failure} />}
        <footer>
          <button type="button" disabled={isBusy} onClick={() => dialog.current?.close()}>
            {action ? "Cancel" : "Close"}
          </button>
          {action && (
            <button type="submit" class={action.isRisky ? "risky" : "primary"} aria-busy={isBusy}>
              {isBusy ? "Working…" : action.label}
            </button>
          )}
        </footer>
      </form>
    </dialog>
  );
}
