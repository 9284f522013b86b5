// The bar that chooses the earlier turn of a comparison.

import type { ComponentChildren } from "preact";
import type { Sandbox } from "../api/types";
import { adjust } from "../shared/route";

export interface Comparison {
  sandbox: Sandbox;
  /** The earlier turn, if the user has chosen one. */
  base?: number;
  to: number;
  /** No single turn is chosen. */
  isWholeWork?: boolean;
}

export function chooseFrom({ base, to }: Comparison): number {
  return base ?? Math.max(to - 1, 1);
}

export function Compare(props: Comparison & { children: ComponentChildren }) {
  return (
    <div class="compare">
      <label>
        From the end of turn{" "}
        <input
          type="number"
          min={1}
          max={props.sandbox.turn}
          defaultValue={String(chooseFrom(props))}
          onChange={(event) => adjust({ from: event.currentTarget.value })}
        />
      </label>
      <span>to the end of turn {props.to}</span>
      {props.base !== undefined && !props.isWholeWork && (
        <button type="button" onClick={() => adjust({ from: "" })}>
          Only this turn
        </button>
      )}
      {props.children}
    </div>
  );
}
