// Retention rules as a form has them, as the API takes them, and as sentences.

import type { Expiry, NarrowScope, Rule, SetRule } from "../api/types";
import { formatNumber, formatSpan, TIME_UNITS } from "../shared/format";

/** The value of `last` that keeps every checkpoint. */
const ALL = 2 ** 32 - 1;

export interface Draft {
  scope: "all" | keyof NarrowScope;
  target: string;
  last: string;
  within: string;
  hourly: string;
  daily: string;
  weekly: string;
  auto: boolean;
  /** Passed on from the rule that is edited. */
  expire?: Expiry;
}

export const FIRST_DRAFT: Draft = {
  scope: "all",
  target: "",
  last: "10",
  within: "",
  hourly: "",
  daily: "",
  weekly: "",
  auto: false,
};

/** The inputs that `toRequest` understands. The form checks them. */
export const PATTERNS = { count: "[0-9]{1,9}|", span: "[0-9]{1,9}(ms|s|m|h|d)", label: "[^=]+=.*" };

export function readScope({ scope }: Rule): NarrowScope {
  return scope === "all" ? {} : scope;
}

export function toDraft(rule: Rule): Draft {
  const { sandbox, label, team, domain } = readScope(rule);
  const { last, within_ms, hourly, daily, weekly } = rule.keep;
  const show = (value?: number) => (value ? String(value) : "");
  return {
    scope: sandbox ? "sandbox" : label ? "label" : team ? "team" : domain ? "domain" : "all",
    target: sandbox ?? team ?? domain ?? (label ? `${label.key}=${label.value}` : ""),
    last: last === ALL ? "all" : show(last),
    within: within_ms ? formatSpan(within_ms) : "",
    hourly: show(hourly),
    daily: show(daily),
    weekly: show(weekly),
    auto: rule.auto ?? false,
    expire: rule.expire,
  };
}

export function toRequest(draft: Draft): SetRule {
  const { scope, target, auto } = draft;
  const [key = "", ...value] = target.split("=");
  const narrowed = scope === "label" ? { key, value: value.join("=") } : target;
  const unit = draft.within.replace(/\d+/, "") as keyof typeof TIME_UNITS;
  return {
    ...(scope === "all" ? {} : { [scope]: narrowed }),
    keep: {
      last: draft.last === "all" ? ALL : Number(draft.last),
      within_ms: draft.within ? Number.parseInt(draft.within, 10) * TIME_UNITS[unit] : 0,
      hourly: Number(draft.hourly),
      daily: Number(draft.daily),
      weekly: Number(draft.weekly),
    },
    auto,
    expire: auto ? draft.expire : undefined,
  };
}

export function describeScope({ sandbox, label, team, domain }: NarrowScope): string {
  if (sandbox) return `sandbox ${sandbox}`;
  if (label) return `label ${label.key}=${label.value}`;
  if (team) return `team ${team}`;
  return domain ? `domain ${domain}` : "all sandboxes";
}

export function describeRule({ keep, auto, expire }: Omit<Rule, "scope">): string {
  const join = (parts: (string | 0 | undefined)[]) => parts.filter(Boolean).join(", ");
  const kept = join([
    keep.last && (keep.last === ALL ? "all checkpoints" : `the last ${formatNumber(keep.last)}`),
    keep.within_ms && `all within ${formatSpan(keep.within_ms)}`,
    keep.hourly && `${keep.hourly} hourly`,
    keep.daily && `${keep.daily} daily`,
    keep.weekly && `${keep.weekly} weekly`,
  ]);
  const deleted = join([
    expire?.turns_ms && `turns after ${formatSpan(expire.turns_ms)}`,
    expire?.stopped_ms && `stopped sandboxes after ${formatSpan(expire.stopped_ms)}`,
    expire?.sleeping_ms && `sleeping sandboxes after ${formatSpan(expire.sleeping_ms)}`,
    expire?.snapshots_ms && `unused snapshots after ${formatSpan(expire.snapshots_ms)}`,
    expire?.templates_ms && `unused templates after ${formatSpan(expire.templates_ms)}`,
    expire?.images_ms && `unused images after ${formatSpan(expire.images_ms)}`,
  ]);
  const applied = auto
    ? "The store applies it by itself."
    : "Only an applied plan removes anything.";
  return `Keeps ${kept || "only the newest"}. ${deleted && `Deletes ${deleted}. `}${applied}`;
}
