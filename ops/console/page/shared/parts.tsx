// The small parts that all views use.

import type { ComponentChildren } from "preact";
import type { Loaded } from "../api/load";
import type { Sandbox } from "../api/types";
import { formatNumber, reveal } from "./format";

export type Tone = "good" | "warning" | "critical" | "idle";

interface CardProps {
  title: string;
  aside?: ComponentChildren;
  class?: string;
  children: ComponentChildren;
}

export function Card(props: CardProps) {
  return (
    <section class={`card ${props.class ?? ""}`} aria-label={props.title}>
      <header>
        <h2>{props.title}</h2>
        {props.aside}
      </header>
      {props.children}
    </section>
  );
}

export function Status({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return <span class={`status ${tone}`}>{children}</span>;
}

export function SandboxStatus({ sandbox }: { sandbox: Sandbox }) {
  if (sandbox.stranded) return <Status tone="critical">no host</Status>;
  if (sandbox.asleep_since_ms) return <Status tone="idle">asleep</Status>;
  if (sandbox.state === "dead") return <Status tone="idle">stopped</Status>;
  return <Status tone={sandbox.state === "running" ? "good" : "warning"}>{sandbox.state}</Status>;
}

/** A sentence of the API, in which commands stand between backticks. */
export function Sentence({ text }: { text: string }) {
  const parts = reveal(text).split("`");
  return <>{parts.map((part, at) => (at % 2 ? <code key={at}>{part}</code> : part))}</>;
}

export function Notice({ tone, text }: { tone: Tone; text: string }) {
  return (
    <p class={`notice ${tone}`} role={tone === "critical" ? "alert" : "status"}>
      <Sentence text={text} />
    </p>
  );
}

export function Empty({ children }: { children: ComponentChildren }) {
  return <p class="empty">{children}</p>;
}

/** Shows loaded data, its error, or both if the data is out of date. */
export function Await<T>(props: { loaded: Loaded<T>; children: (data: T) => ComponentChildren }) {
  const { data, error } = props.loaded;
  const prefix = data === undefined ? "" : "Out of date: ";
  return (
    <>
      {error && <Notice tone="warning" text={prefix + error.message} />}
      {data === undefined ? !error && <p class="empty loading">Loading…</p> : props.children(data)}
    </>
  );
}

interface PagerProps {
  what: string;
  skip: number;
  size: number;
  shown: number;
  /** Unknown if another page follows and nobody has counted. */
  total?: number;
  onSkip: (skip: number) => void;
}

export function Pager({ what, skip, size, shown, total, onSkip }: PagerProps) {
  const hasMore = total === undefined || skip + size < total;
  if (skip === 0 && !hasMore) return null;
  return (
    <nav class="pager" aria-label={`Pages of ${what}`}>
      <span>
        {shown > 0 && `${formatNumber(skip + 1)}–${formatNumber(skip + shown)} `}
        {total === undefined ? what : `of ${formatNumber(total)} ${what}`}
      </span>
      <button type="button" disabled={skip === 0} onClick={() => onSkip(Math.max(skip - size, 0))}>
        Previous
      </button>
      <button type="button" disabled={!hasMore} onClick={() => onSkip(skip + size)}>
        Next
      </button>
    </nav>
  );
}

export function Facts({ facts }: { facts: Record<string, string | undefined> }) {
  const known = Object.entries(facts).filter(([, value]) => value !== undefined);
  return (
    <dl class="facts">
      {known.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}
