// The default view of a sandbox: one patch of all its turns, which follows new turns.

import { useEffect, useRef, useState } from "preact/hooks";
import { NOT_FOUND } from "../api/client";
import type { Sandbox } from "../api/types";
import { Card, Empty } from "../shared/parts";
import { PatchView, usePatchPreview } from "./PatchView";

/** A large patch is costly for the host. The view rests so many times as long as a patch took. */
const REST_FACTOR = 5;

interface Props {
  sandbox: Sandbox;
  base?: number;
  dir?: string;
}

export function WholeWork({ sandbox, base = 1, dir }: Props) {
  const [to, setTo] = useState(sandbox.turn);
  const range = { sandbox, base, to, dir };
  const preview = usePatchPreview(range);
  const askedAt = useRef(performance.now());
  const [hasRested, setRested] = useState(false);
  useEffect(() => {
    if (preview.isPrevious) return;
    const restMs = REST_FACTOR * (performance.now() - askedAt.current);
    const timer = setTimeout(() => setRested(true), restMs);
    return () => clearTimeout(timer);
  }, [preview.isPrevious]);
  useEffect(() => {
    if (!hasRested || to === sandbox.turn) return;
    askedAt.current = performance.now();
    setRested(false);
    setTo(sandbox.turn);
  }, [hasRested, to, sandbox.turn]);
  return (
    <Card
      title="Patch of the whole work"
      class="whole"
      aside={<small>Choose a turn to see only its changes</small>}
    >
      <PatchView {...range} preview={preview} isWholeWork />
      {preview.error?.status === NOT_FOUND && !dir && (
        <Empty>If retention has removed the checkpoint of turn {base}, type a later turn.</Empty>
      )}
    </Card>
  );
}
