// The page's names for the types of the API. `ops/console/run` generates schemas.ts from openapi.json.

import type { RetentionScope, TeamUsage, Verdict } from "./schemas";

export type {
  CallerInfo as Caller,
  ChangedPath,
  ChangePage,
  Condition,
  DiffLine,
  EgressPolicy,
  EventPage,
  EventStep as Step,
  ExecInfo as RunningCommand,
  ExpiryPreview,
  Health,
  HostInfo as Host,
  Isolation,
  LinePage,
  LogEntry,
  LoggedEvent,
  LogPage,
  OutputPage,
  Overview,
  Patch,
  PathVersion,
  Relative,
  Relatives,
  RestoreInfo as Restored,
  RetentionExpiry as Expiry,
  RetentionKeep as Keep,
  RetentionRule as Rule,
  RuleList,
  RulePreview,
  SandboxInfo as Sandbox,
  SandboxLimits as Limits,
  SetRule,
  StoreNode,
  StreamPage,
  TeamInfo as Team,
  TurnInfo as Turn,
  Verdict,
  WriteInfo as Write,
} from "./schemas";

export const VERDICTS: readonly Verdict[] = ["clean", "files", "processes", "full"];

export type Quota = Exclude<keyof TeamUsage, "output_bytes">;

type ValueOf<Scope, Key> = Scope extends object ? Scope[Key & keyof Scope] : never;

/** The one field of a scope that is not "all". */
export type NarrowScope = {
  [Key in "sandbox" | "label" | "team" | "domain"]?: ValueOf<RetentionScope, Key> | null;
};
