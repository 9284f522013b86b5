// The parts of the public API that the page reads. docs/reference/api.md describes them.

export const VERDICTS = ["clean", "files", "processes", "full"] as const;
export type Verdict = (typeof VERDICTS)[number];

export interface Sandbox {
  id: string;
  name: string;
  image: string;
  state: "running" | "paused" | "dead" | "starting";
  asleep_since_ms?: number;
  host?: string;
  turn: number;
  checkpoint_bytes?: number;
  created_ms: number;
  agent?: string;
  stranded?: string;
  capture_error: string | null;
  lacks_processes?: string;
  processes_lost?: string;
  identity_lost?: string;
  diverged?: string;
  waiting_writes?: Write[];
  needs?: string[];
  not_covered: string[];
  isolation?: Isolation;
  services?: { name: string; image: string }[];
  limits?: Partial<Record<"memory_bytes" | "disk_bytes" | "pids" | "cpu_millis", number | null>>;
  arrival?: Arrival;
  activity?: { verdicts: Partial<Record<Verdict, number>>; exposed_us: number[] };
}

export type Isolation = "container" | "vm";

export interface EgressPolicy {
  allow: string[];
  allow_others: boolean;
  deny: string[];
  report_only: boolean;
  secrets: string[];
  writes: string;
  reads: string[];
  repeatable?: string[];
  opaque: string[];
}

export type Quota = "sandboxes" | "cpu_millis" | "memory_bytes" | "stored_bytes" | "history_bytes";

export interface Team {
  name: string;
  settings: Partial<Record<Quota, number | null>> & { isolation: Isolation | null };
  usage?: Record<Quota, number>;
}

export interface Arrival {
  reason: string;
  turn: number;
  went_back?: string;
  assigned_ms: number;
  began_ms: number;
  fetched_ms: number;
  restored_ms: number;
}

export interface Caller {
  team: string | null;
  read_only: boolean;
}

export interface Overview {
  host: string;
  version: string;
  is_in_cluster: boolean;
  living: number;
  total: number;
  logical_bytes: number;
  stored_bytes: number;
  matches: number;
  sandboxes: Sandbox[];
}

export interface Host {
  id: string;
  name: string;
  addr: string;
  state: string;
  memory_bytes: number;
  memory?: { used_bytes: number; free_bytes: number; waiting: number };
  sandboxes: number;
}

export interface StoreNode {
  addr: string;
  free_bytes?: number;
}

export interface Health {
  state: "ok" | "warning" | "critical";
  host: string;
  conditions: Condition[];
}

export interface Condition {
  kind: string;
  severity: "warning" | "critical";
  subject: string;
  message: string;
  remedy: string;
}

export interface EventPage {
  events: LoggedEvent[];
  next_after: number;
  next_before?: number;
}

export interface LoggedEvent {
  seq: number;
  time_ms: number;
  kind: string;
  actor: string;
  host?: string;
  sandbox?: string;
  sandbox_id?: string;
  message: string;
  details?: Record<string, string>;
  steps?: Step[];
}

export interface Step {
  name: string;
  time_ms: number;
}

export interface Write {
  number: number;
  after_turn: number;
  commands: string[];
  method: string;
  host: string;
  port: number;
  path: string;
  summary?: string;
  state: string;
  status?: number;
  waiting?: string;
}

export interface Turn {
  turn: number;
  key: string;
  egress?: string[];
  command: string;
  started_ms: number;
  ended_ms: number;
  verdict: Verdict;
  checkpoint: string;
  checkpoint_follows?: boolean;
  status: { code: number } | { signal: number } | "timed_out" | null;
  evidence: {
    paths: string[];
    paths_total: number;
    processes: string[];
    processes_total: number;
    reasons: string[];
    not_covered: string[];
  };
  stats: {
    captured_bytes: number;
    sent_bytes: number;
    full_bytes: number;
    frozen_us: number;
    exposed_us: number;
  };
}

export interface RunningCommand {
  key: string;
  command: string;
  started_ms: number;
}

export interface OutputPage {
  stdout: StreamPage;
  stderr: StreamPage;
  truncated: boolean;
}

export interface StreamPage {
  data: string;
  total_bytes: number;
}

export interface ChangePage {
  from: string;
  to: string;
  paths: ChangedPath[];
  has_more: boolean;
  processes_differ: boolean;
}

export interface ChangedPath {
  path: string;
  change: "added" | "removed" | "modified" | "metadata";
  before?: PathVersion;
  after?: PathVersion;
}

export interface PathVersion {
  kind: "file" | "directory" | "symlink" | "special";
  bytes: number;
  mode: number;
  uid: number;
  gid: number;
}

export interface LinePage {
  lines: DiffLine[];
  total: number;
  added: number;
  removed: number;
  not_compared?: "binary" | "too_large";
}

export interface DiffLine {
  before?: number;
  after?: number;
  text: string;
  is_cut?: boolean;
}

export interface Patch {
  text: string;
  left_out: { path: string; reason: string }[];
}

export interface Relatives {
  ancestors: Relative[];
  sandbox: Relative;
  forks: Relative[];
}

export interface Relative {
  id: string;
  name: string;
  forked_at?: number;
  forks: number;
}

export interface Restored {
  sandbox: Sandbox;
  processes_restored: number;
  processes_lost?: string;
  duration_ms: number;
}

export interface Keep {
  last: number;
  within_ms: number;
  hourly: number;
  daily: number;
  weekly: number;
}

export interface Expiry {
  turns_ms: number;
  stopped_ms: number;
  images_ms: number;
}

export interface NarrowScope {
  sandbox?: string;
  label?: { key: string; value: string };
  team?: string;
  domain?: string;
}

export interface Rule {
  scope: "all" | NarrowScope;
  keep: Keep;
  auto?: boolean;
  expire?: Expiry;
}

export interface SetRule extends NarrowScope {
  keep?: Keep;
  clear?: boolean;
  auto?: boolean;
  expire?: Expiry;
}

export interface RulePreview {
  keeps: number;
  removes: number;
  bytes_back: number;
  affected: number;
  sandboxes: { id: string; name: string; keeps: number; removes: number; kept: boolean[] }[];
}
