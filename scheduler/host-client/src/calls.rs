//! One function for each request of the API, named as its operation in `docs/reference/api.md`.
//! No other Rust client knows a path.
//!
//! `sandbox` is a name, an id or a unique prefix of an id. `key` is that of a running command.

use bytes::Bytes;
use hyper::Method;
use tidepool_proto::NodeId;
use tidepool_proto::api::backup::*;
use tidepool_proto::api::certificates::*;
use tidepool_proto::api::changes::*;
use tidepool_proto::api::compose::{ComposeReading, ReadCompose};
use tidepool_proto::api::egress::*;
use tidepool_proto::api::egress_change::EgressChange;
use tidepool_proto::api::events::{EventLine, EventPage, EventRange, FollowEvents};
use tidepool_proto::api::files::{ChangeFiles, FileEvent, FileInfo, FileQuery};
use tidepool_proto::api::groups::{ServiceQuery, ServiceStatus};
use tidepool_proto::api::health::Health;
use tidepool_proto::api::logs::{LogPage, LogQuery};
use tidepool_proto::api::overview::*;
use tidepool_proto::api::retention::*;
use tidepool_proto::api::space::{ImageCache, SpaceReport};
use tidepool_proto::api::store::*;
use tidepool_proto::api::teams::*;
use tidepool_proto::api::volumes::*;
use tidepool_proto::api::*;
use tidepool_proto::labels::has_labels;

use crate::call::{Call, Route};
use crate::connection::Tunnel;
use crate::response::{Download, Events};

fn get(segments: &[&str]) -> Route {
    Route::new(Method::GET, segments)
}

fn post(segments: &[&str]) -> Route {
    Route::new(Method::POST, segments)
}

// Hosts

pub fn read_openapi() -> Call<serde_json::Value> {
    get(&["openapi.json"]).document()
}

pub fn read_status() -> Call<HostStatus> {
    get(&["status"]).document()
}

pub fn read_health() -> Call<Health> {
    get(&["health"]).document()
}

pub fn list_events(range: &EventRange) -> Call<EventPage> {
    get(&["events"]).query(range).document()
}

pub fn follow_events(follow: &FollowEvents) -> Call<Events<EventLine>> {
    get(&["events", "stream"]).query(follow).events()
}

pub fn list_hosts() -> Call<Vec<HostInfo>> {
    get(&["hosts"]).document()
}

pub fn invite_hosts(request: &InviteHosts) -> Call<HostInvitation> {
    post(&["hosts"]).json(request).document()
}

/// Trades an invitation's secret for the domain key, both in hex.
pub fn give_key(secret: String) -> Call<String> {
    post(&["hosts", "key"]).bytes(secret.into()).text()
}

pub fn measure_images() -> Call<ImageCache> {
    get(&["hosts", "images"]).document()
}

pub fn change_host(host: &str, request: &ChangeHost) -> Call<HostChange> {
    post(&["hosts", host, "state"]).json(request).document()
}

pub(crate) fn open_detour(host: &str) -> Call<Tunnel> {
    get(&["hosts", host, "detour"]).tunnel()
}

pub fn plan_drain(host: &str) -> Call<MovePlan> {
    get(&["hosts", host, "drain"]).document()
}

pub fn rebalance_hosts(request: &RebalanceHosts) -> Call<MovePlan> {
    post(&["hosts", "rebalance"]).json(request).work()
}

pub fn evacuate_host(host: &str, request: &EvacuateHost) -> Call<Evacuation> {
    post(&["hosts", host, "evacuate"]).json(request).work()
}

// Images and sandboxes

pub fn list_images() -> Call<Vec<ImageInfo>> {
    get(&["images"]).list()
}

pub fn import_image(request: &ImportImage) -> Call<ImageInfo> {
    post(&["images"]).json(request).work()
}

pub fn show_image(image: &str) -> Call<ImageInfo> {
    get(&["images", image]).document()
}

/// For [`crate::HostClient::upload`], with a tar.
pub fn upload_image(image: &str, options: &UploadImage) -> Call<ImageInfo> {
    let route = Route::new(Method::PUT, &["images", image]);
    route.query(options).bytes(Bytes::new()).work()
}

pub fn remove_image(image: &str) -> Call<ImageInfo> {
    Route::new(Method::DELETE, &["images", image]).document()
}

pub fn pull_image(image: &str, request: &PullImage) -> Call<ImageInfo> {
    post(&["images", image, "pull"]).json(request).work()
}

pub fn tag_image(image: &str, request: &TagImage) -> Call<ImageInfo> {
    post(&["images", image, "tag"]).json(request).document()
}

pub fn list_sandboxes() -> Call<Vec<SandboxInfo>> {
    get(&["sandboxes"]).list()
}

/// Lists the sandboxes that run or wait on a host.
pub fn list_living_sandboxes() -> Call<Vec<SandboxInfo>> {
    get(&["sandboxes"])
        .query(&SandboxFilter { living: true })
        .list()
}

/// Lists a page of the sandboxes.
pub fn list_sandbox_range(range: &SandboxRange) -> Call<Vec<SandboxInfo>> {
    get(&["sandboxes"]).query(range).document()
}

/// Lists the sandboxes that have all these labels.
pub fn list_labelled(labels: &[(String, String)]) -> Call<Vec<SandboxInfo>> {
    let terms = labels.iter().map(|(k, v)| ("label", format!("{k}={v}")));
    let wanted = labels.to_vec();
    // A host of 0.8 ignores `label`, and the caller may remove all that is listed.
    get(&["sandboxes"])
        .query(&Vec::from_iter(terms))
        .list()
        .narrow(move |all: &mut Vec<SandboxInfo>| all.retain(|s| has_labels(&s.labels, &wanted)))
}

pub fn renew_sandbox(sandbox: &str, request: &RenewSandbox) -> Call<Renewal> {
    post(&["sandboxes", sandbox, "renew"])
        .json(request)
        .document()
}

pub fn create_sandbox(request: &CreateSandbox) -> Call<SandboxInfo> {
    post(&["sandboxes"]).json(request).work()
}

pub fn show_sandbox(sandbox: &str) -> Call<SandboxInfo> {
    get(&["sandboxes", sandbox]).document()
}

/// With `forget`, its checkpoints go too.
pub fn remove_sandbox(sandbox: &str, forget: bool) -> Call<()> {
    Route::new(Method::DELETE, &["sandboxes", sandbox])
        .query(&RemoveQuery { forget })
        .done()
}

pub fn take_over(sandbox: &str, request: &TakeOver) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "take-over"])
        .json(request)
        .document()
}

pub fn add_to_mask(sandbox: &str, incident: &Incident) -> Call<Incidents> {
    post(&["sandboxes", sandbox, "mask"])
        .json(incident)
        .document()
}

pub fn pause_sandbox(sandbox: &str) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "pause"]).document()
}

pub fn resume_sandbox(sandbox: &str) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "resume"]).document()
}

pub fn stop_sandbox(sandbox: &str) -> Call<()> {
    post(&["sandboxes", sandbox, "stop"]).done()
}

/// As [`stop_sandbox`], but the last checkpoint has no processes.
pub fn stop_sandbox_without_memory(sandbox: &str) -> Call<()> {
    post(&["sandboxes", sandbox, "stop"])
        .query(&StopQuery { files_only: true })
        .done()
}

pub fn put_to_sleep(sandbox: &str) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "sleep"]).document()
}

pub fn move_sandbox(sandbox: &str, request: &MoveSandbox) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "move"])
        .json(request)
        .document()
}

pub fn prefetch_sandbox(sandbox: &str, request: &Prefetch) -> Call<()> {
    post(&["sandboxes", sandbox, "prefetch"])
        .json(request)
        .work()
}

pub fn resize_sandbox(sandbox: &str, request: &ResizeSandbox) -> Call<SandboxInfo> {
    post(&["sandboxes", sandbox, "resize"])
        .json(request)
        .document()
}

pub fn read_log(sandbox: &str, query: &LogQuery) -> Call<LogPage> {
    get(&["sandboxes", sandbox, "logs"]).query(query).document()
}

pub fn read_usage(sandbox: &str) -> Call<SandboxUsage> {
    get(&["sandboxes", sandbox, "usage"]).document()
}

pub fn list_annotations() -> Call<Vec<Annotation>> {
    get(&["annotations"]).list()
}

pub fn read_annotation(sandbox: &str) -> Call<Annotation> {
    get(&["sandboxes", sandbox, "annotation"]).document()
}

pub fn replace_annotation(sandbox: &str, request: &Annotation) -> Call<()> {
    post(&["sandboxes", sandbox, "annotation"])
        .json(request)
        .done()
}

// Volumes

pub fn list_volumes() -> Call<Vec<VolumeInfo>> {
    get(&["volumes"]).document()
}

pub fn create_volume(volume: &str, request: &CreateVolume) -> Call<VolumeInfo> {
    post(&["volumes", volume]).json(request).document()
}

pub fn show_volume(volume: &str) -> Call<VolumeInfo> {
    get(&["volumes", volume]).document()
}

/// With `force`, the volume may have a writer.
pub fn remove_volume(volume: &str, force: bool) -> Call<VolumeInfo> {
    Route::new(Method::DELETE, &["volumes", volume])
        .query(&RemoveVolumeQuery { force })
        .document()
}

pub fn describe_volume_path(volume: &str, query: &VolumePath) -> Call<VolumeEntry> {
    get(&["volumes", volume, "files", "stat"])
        .query(query)
        .document()
}

pub fn list_volume_dir(volume: &str, query: &VolumePath) -> Call<Vec<VolumeEntry>> {
    get(&["volumes", volume, "files", "list"])
        .query(query)
        .document()
}

pub fn read_volume_file(volume: &str, query: &VolumePath) -> Call<Download> {
    get(&["volumes", volume, "files", "content"])
        .query(query)
        .download()
}

/// For large content, see [`crate::HostClient::upload`].
pub fn write_volume_file(volume: &str, target: &VolumeTarget, content: Bytes) -> Call<VolumeEntry> {
    Route::new(Method::PUT, &["volumes", volume, "files", "content"])
        .query(target)
        .bytes(content)
        .document()
}

pub fn change_volume(volume: &str, request: &ChangeVolume) -> Call<Option<VolumeEntry>> {
    post(&["volumes", volume, "files"]).json(request).document()
}

// Egress

pub fn show_egress(sandbox: &str) -> Call<EgressPolicy> {
    get(&["sandboxes", sandbox, "egress"]).document()
}

pub fn replace_egress(sandbox: &str, request: &EgressPolicy) -> Call<EgressPolicy> {
    post(&["sandboxes", sandbox, "egress"])
        .json(request)
        .document()
}

pub fn change_egress(sandbox: &str, request: &EgressChange) -> Call<EgressPolicy> {
    post(&["sandboxes", sandbox, "egress", "changes"])
        .json(request)
        .document()
}

pub fn list_writes(sandbox: &str) -> Call<Vec<WriteInfo>> {
    get(&["sandboxes", sandbox, "writes"]).document()
}

pub fn resolve_writes(sandbox: &str, request: &ResolveWrites) -> Call<Vec<WriteInfo>> {
    post(&["sandboxes", sandbox, "writes", "resolve"])
        .json(request)
        .document()
}

pub fn show_transaction(sandbox: &str) -> Call<TransactionInfo> {
    get(&["sandboxes", sandbox, "transaction"]).document()
}

pub fn begin_transaction(sandbox: &str, request: &BeginTransaction) -> Call<TransactionInfo> {
    post(&["sandboxes", sandbox, "transaction"])
        .json(request)
        .work()
}

pub fn commit_transaction(sandbox: &str) -> Call<TransactionInfo> {
    post(&["sandboxes", sandbox, "transaction", "commit"]).work()
}

pub fn abort_transaction(sandbox: &str) -> Call<TransactionInfo> {
    post(&["sandboxes", sandbox, "transaction", "abort"]).work()
}

pub fn list_secrets() -> Call<Vec<SecretInfo>> {
    get(&["secrets"]).document()
}

pub fn set_secret(name: &str, request: &SetSecret) -> Call<SecretInfo> {
    post(&["secrets", name]).json(request).document()
}

pub fn remove_secret(name: &str) -> Call<SecretInfo> {
    Route::new(Method::DELETE, &["secrets", name]).document()
}

// Teams

pub fn read_authority() -> Call<String> {
    get(&["authority"]).text()
}

pub fn show_caller_with_hosts() -> Call<CallerInfo> {
    let with_hosts = Some(true);
    get(&["caller"])
        .query(&CallerQuery { with_hosts })
        .document()
}

pub fn show_caller() -> Call<CallerInfo> {
    get(&["caller"]).document()
}

pub fn list_teams() -> Call<Vec<TeamInfo>> {
    get(&["teams"]).document()
}

pub fn show_team(name: &str) -> Call<TeamInfo> {
    get(&["teams", name]).document()
}

pub fn set_team(name: &str, request: &SetTeam) -> Call<TeamInfo> {
    post(&["teams", name]).json(request).document()
}

pub fn remove_team(name: &str) -> Call<TeamInfo> {
    Route::new(Method::DELETE, &["teams", name]).document()
}

pub fn list_tokens() -> Call<Vec<TokenInfo>> {
    get(&["tokens"]).document()
}

pub fn create_token(request: &CreateToken) -> Call<TokenInfo> {
    post(&["tokens"]).json(request).document()
}

pub fn revoke_token(id: &str) -> Call<TokenInfo> {
    Route::new(Method::DELETE, &["tokens", id]).document()
}

// Builds

pub fn build_image(request: &BuildImage) -> Call<Events<BuildEvent>> {
    post(&["builds"]).json(request).events()
}

pub fn show_context(key: &str) -> Call<ImageInfo> {
    let query = ContextKey { key: key.into() };
    get(&["builds", "context"]).query(&query).document()
}

/// For [`crate::HostClient::upload`], with a tar.
pub fn upload_context(key: &str) -> Call<ImageInfo> {
    Route::new(Method::PUT, &["builds", "context"])
        .query(&ContextKey { key: key.into() })
        .bytes(Bytes::new())
        .document()
}

pub fn prune_builds(request: &PruneBuilds) -> Call<PrunedBuilds> {
    post(&["builds", "prune"]).json(request).document()
}

pub fn read_compose(request: &ReadCompose) -> Call<ComposeReading> {
    // Without this parameter, a host of 0.8 leaves fields out of the project.
    post(&["compose", "read"])
        .query(&[("newer_fields", true)])
        .json(request)
        .document()
}

// Commands

pub fn run_exec(sandbox: &str, request: &ExecRequest) -> Call<Events<ExecEvent>> {
    post(&["sandboxes", sandbox, "exec"]).json(request).events()
}

pub fn list_execs(sandbox: &str) -> Call<Vec<ExecInfo>> {
    get(&["sandboxes", sandbox, "execs"]).document()
}

pub fn list_jobs(sandbox: &str) -> Call<Vec<JobInfo>> {
    get(&["sandboxes", sandbox, "jobs"]).document()
}

pub fn send_input(sandbox: &str, key: &str, request: &SendInput) -> Call<()> {
    post(&["sandboxes", sandbox, "execs", key, "input"])
        .json(request)
        .done()
}

/// For [`crate::HostClient::upload`]. The end of the stream closes the command's stdin.
pub fn stream_stdin(sandbox: &str, key: &str) -> Call<()> {
    post(&["sandboxes", sandbox, "execs", key, "stdin"])
        .bytes(Bytes::new())
        .done()
}

pub fn resize_terminal(sandbox: &str, key: &str, request: &Resize) -> Call<()> {
    post(&["sandboxes", sandbox, "execs", key, "resize"])
        .json(request)
        .done()
}

pub fn signal_exec(sandbox: &str, key: &str, signal: u8) -> Call<()> {
    post(&["sandboxes", sandbox, "execs", key, "signal"])
        .json(&SendSignal { signal })
        .done()
}

// Files and ports

pub fn read_file(sandbox: &str, query: &FileQuery) -> Call<Download> {
    get(&["sandboxes", sandbox, "files", "content"])
        .query(query)
        .download()
}

/// For large content, see [`crate::HostClient::upload`].
pub fn write_file(sandbox: &str, query: &FileQuery, content: Bytes) -> Call<FileInfo> {
    Route::new(Method::PUT, &["sandboxes", sandbox, "files", "content"])
        .query(query)
        .bytes(content)
        .document()
}

pub fn describe_path(sandbox: &str, query: &FileQuery) -> Call<FileInfo> {
    get(&["sandboxes", sandbox, "files", "stat"])
        .query(query)
        .document()
}

pub fn list_dir(sandbox: &str, query: &FileQuery) -> Call<Vec<FileInfo>> {
    get(&["sandboxes", sandbox, "files", "list"])
        .query(query)
        .document()
}

pub fn watch_dir(sandbox: &str, query: &FileQuery) -> Call<Events<Vec<FileEvent>>> {
    get(&["sandboxes", sandbox, "files", "watch"])
        .query(query)
        .events()
}

pub fn change_files(sandbox: &str, request: &ChangeFiles) -> Call<Option<FileInfo>> {
    post(&["sandboxes", sandbox, "files"])
        .json(request)
        .document()
}

pub fn open_port(sandbox: &str, port: u16) -> Call<Tunnel> {
    open_port_of(sandbox, None, port)
}

/// As [`open_port`], in a service of a group.
pub fn open_port_of(sandbox: &str, service: Option<&str>, port: u16) -> Call<Tunnel> {
    let service = service.map(String::from);
    get(&["sandboxes", sandbox, "ports", &port.to_string()])
        .query(&ServiceQuery { service })
        .tunnel()
}

// Services of groups

pub fn list_services(sandbox: &str) -> Call<Vec<ServiceStatus>> {
    get(&["sandboxes", sandbox, "services"]).document()
}

pub fn stop_service(sandbox: &str, service: &str) -> Call<ServiceStatus> {
    post(&["sandboxes", sandbox, "services", service, "stop"]).document()
}

pub fn start_service(sandbox: &str, service: &str) -> Call<ServiceStatus> {
    post(&["sandboxes", sandbox, "services", service, "start"]).document()
}

// Turns and checkpoints

pub fn list_turns(sandbox: &str, from: u64, limit: u32) -> Call<Vec<TurnInfo>> {
    let range = TurnRange {
        from: Some(from),
        limit: Some(limit),
    };
    get(&["sandboxes", sandbox, "turns"])
        .query(&range)
        .document()
}

pub fn list_checkpoints(sandbox: &str) -> Call<Vec<CheckpointInfo>> {
    get(&["sandboxes", sandbox, "checkpoints"]).document()
}

pub fn take_checkpoint(sandbox: &str) -> Call<TurnInfo> {
    post(&["sandboxes", sandbox, "checkpoints"]).work()
}

pub fn show_checkpoint(sandbox: &str, checkpoint: &str) -> Call<CheckpointInfo> {
    get(&["sandboxes", sandbox, "checkpoints", checkpoint]).document()
}

pub fn keep_ready(sandbox: &str, checkpoint: &str, request: &KeepReady) -> Call<ReadyInfo> {
    let path = ["sandboxes", sandbox, "checkpoints", checkpoint, "ready"];
    post(&path).json(request).work()
}

pub fn remove_checkpoint(sandbox: &str, checkpoint: &str) -> Call<CheckpointInfo> {
    let path = ["sandboxes", sandbox, "checkpoints", checkpoint];
    Route::new(Method::DELETE, &path).document()
}

pub fn read_overview(range: &OverviewRange) -> Call<Overview> {
    get(&["overview"]).query(range).document()
}

pub fn list_relatives(sandbox: &str, range: &ForkRange) -> Call<Relatives> {
    get(&["sandboxes", sandbox, "relatives"])
        .query(range)
        .document()
}

pub fn list_changed_paths(sandbox: &str, range: &ChangeRange) -> Call<ChangePage> {
    get(&["sandboxes", sandbox, "changes"])
        .query(range)
        .document()
}

pub fn list_changed_lines(sandbox: &str, range: &LineRange) -> Call<LinePage> {
    get(&["sandboxes", sandbox, "changes", "lines"])
        .query(range)
        .document()
}

pub fn make_patch(sandbox: &str, query: &PatchQuery) -> Call<Patch> {
    get(&["sandboxes", sandbox, "patch"])
        .query(query)
        .document()
}

pub fn read_turn_output(sandbox: &str, turn: u64, range: &OutputRange) -> Call<OutputPage> {
    get(&["sandboxes", sandbox, "turns", &turn.to_string(), "output"])
        .query(range)
        .document()
}

pub fn compare_checkpoints(sandbox: &str, from: &str, to: Option<&str>) -> Call<CheckpointDiff> {
    let query = DiffQuery {
        from: from.to_owned(),
        to: to.map(str::to_owned),
    };
    get(&["sandboxes", sandbox, "diff"])
        .query(&query)
        .document()
}

pub fn restore_sandbox(sandbox: &str, request: &RestoreRequest) -> Call<RestoreInfo> {
    post(&["sandboxes", sandbox, "restore"])
        .json(request)
        .work()
}

pub fn roll_back(sandbox: &str, request: &RestoreRequest) -> Call<RestoreInfo> {
    post(&["sandboxes", sandbox, "rollback"])
        .json(request)
        .work()
}

pub fn fork_sandbox(sandbox: &str, request: &ForkRequest) -> Call<RestoreInfo> {
    post(&["sandboxes", sandbox, "fork"]).json(request).work()
}

pub fn fork_many(sandbox: &str, request: &ForkMany) -> Call<Forks> {
    post(&["sandboxes", sandbox, "forks"]).json(request).work()
}

pub fn merge_sandbox(sandbox: &str, request: &MergeRequest) -> Call<MergeInfo> {
    post(&["sandboxes", sandbox, "merge"]).json(request).work()
}

// Backups, for operators

pub fn list_backups(query: &BackupLocation) -> Call<BackupList> {
    get(&["backups"]).query(query).document()
}

pub fn create_backup(request: &BackupLocation) -> Call<CreatedBackup> {
    post(&["backups"]).json(request).work()
}

pub fn show_backup(query: &BackupChoice) -> Call<BackupContents> {
    get(&["backups", "contents"]).query(query).document()
}

pub fn verify_backup(request: &BackupChoice) -> Call<VerifiedBackup> {
    post(&["backups", "verify"]).json(request).work()
}

pub fn restore_backup(request: &RestoreBackup) -> Call<RestoredBackup> {
    post(&["backups", "restore"]).json(request).work()
}

pub fn prune_backups(request: &PruneBackups) -> Call<PrunedBackups> {
    post(&["backups", "prune"]).json(request).work()
}

pub fn remove_backup(request: &RemoveBackup) -> Call<PrunedBackups> {
    post(&["backups", "remove"]).json(request).work()
}

// The store, for operators

pub fn show_store() -> Call<StoreAccess> {
    get(&["store"]).document()
}

pub fn list_nodes() -> Call<Vec<StoreNode>> {
    get(&["store", "nodes"]).document()
}

pub fn invite_nodes(request: &InviteNodes) -> Call<NodeInvitation> {
    post(&["store", "nodes"]).json(request).document()
}

pub fn change_node(node: NodeId, request: &SetNodeState) -> Call<()> {
    post(&["store", "nodes", &node.to_string(), "state"])
        .json(request)
        .done()
}

pub fn list_certificates() -> Call<Vec<CertificateInfo>> {
    get(&["store", "certificates"]).document()
}

pub fn revoke_certificate(request: &RevokeCertificate) -> Call<CertificateInfo> {
    post(&["store", "certificates", "revoke"])
        .json(request)
        .document()
}

pub fn show_scrub(node: NodeId) -> Call<NodeScrub> {
    get(&["store", "nodes", &node.to_string(), "scrub"]).document()
}

pub fn start_scrub(node: NodeId, request: &StartScrub) -> Call<NodeScrub> {
    post(&["store", "nodes", &node.to_string(), "scrub"])
        .json(request)
        .document()
}

pub fn show_space() -> Call<SpaceReport> {
    get(&["store", "space"]).document()
}

pub fn show_gc() -> Call<GcReport> {
    get(&["store", "gc"]).document()
}

pub fn run_gc(request: &RunGc) -> Call<GcReport> {
    post(&["store", "gc"]).json(request).work()
}

pub fn list_rules() -> Call<RuleList> {
    get(&["retention", "rules"]).document()
}

pub fn list_expiring() -> Call<RuleList> {
    let query = RuleQuery { expiring: true };
    get(&["retention", "rules"]).query(&query).document()
}

pub fn set_rule(request: &SetRule) -> Call<RuleList> {
    post(&["retention", "rules"]).json(request).document()
}

pub fn set_labels(request: &SetLabels) -> Call<SandboxLabels> {
    post(&["retention", "labels"]).json(request).document()
}

pub fn keep_checkpoint(request: &KeepCheckpoint) -> Call<KeptCheckpoint> {
    post(&["retention", "keep"]).json(request).document()
}

pub fn preview_rule(request: &SetRule) -> Call<RulePreview> {
    post(&["retention", "preview"]).json(request).document()
}

pub fn plan_retention() -> Call<RetentionPlan> {
    post(&["retention", "plan"]).document()
}

pub fn apply_plan(plan: &RetentionPlan) -> Call<AppliedPlan> {
    post(&["retention", "apply"]).json(plan).document()
}
