//! The state of a sandbox, and the requests that create, annotate and move one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::egress::{EgressPolicy, WriteInfo};
use super::groups::{Group, ServiceInfo, TmpfsMount, Ulimit};
use super::volumes::{AttachedVolume, ImageMount, VolumeMount};
use super::{Lifetime, OnExpiry, is_zero};
use crate::ids::{CheckpointId, DomainId, Epoch, SandboxId, TurnNo};
use crate::turn::Verdict;

/// Creates and starts a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateSandbox {
    pub name: String,
    /// An unknown image is pulled if its name has a tag, a digest or a `/`.
    pub image: String,
    /// Makes a sandbox of several containers, and returns once its services are ready. `image` is
    /// empty then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Group>,
    /// Starts the image's entrypoint and command, as the background command `entrypoint`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub run_entrypoint: bool,
    /// The key of a background command that the client starts next, as `tidepool run -d` does. The
    /// description of the sandbox then tells of that command's end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub main_key: Option<String>,
    /// Deletes the sandbox with its checkpoints when the command of `main_key` has ended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove_after_main: bool,
    /// `KEY=VALUE`, for every exec.
    pub env: Vec<String>,
    /// The working directory of execs. Default: the image's, or `/`.
    pub cwd: Option<String>,
    /// `uid[:gid]` or a name in the image. Default: the image's, or root.
    pub user: Option<String>,
    /// Limits. Default: those of the daemon.
    pub memory_bytes: Option<u64>,
    pub pids: Option<u32>,
    pub disk_bytes: Option<u64>,
    /// The limit of CPU time in thousandths of a CPU, at least 100. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
    /// The size of `/dev/shm`. Default: 512 MiB. In a group, this and the next three fields apply
    /// to the default service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<TmpfsMount>,
    /// The resource limits of its commands, by names such as `nofile`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Further lines of its `/etc/hosts`: IP addresses by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra_hosts: BTreeMap<String, String>,
    /// Gives the sandbox access to public addresses through NAT.
    pub network: bool,
    /// With `network`: also to the private networks that the host reaches.
    pub private_networks: bool,
    /// Gives the sandbox a network whose traffic these rules filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<EgressPolicy>,
    /// Host directories to mount. No checkpoint covers them.
    pub mounts: Vec<MountSpec>,
    /// With `image_mounts`, at most 16. Their files add to `disk_bytes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMount>,
    /// Images whose files it mounts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_mounts: Vec<ImageMount>,
    /// Lines of gitignore syntax, from the sandbox's root. Changes of matching paths alone need no
    /// checkpoint.
    pub ignore: Vec<String>,
    /// The profile of its agent. With one, the sandbox has a model proxy.
    pub agent: Option<String>,
    /// URLs of model services by their name, instead of the public ones or beside them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub model_urls: BTreeMap<String, String>,
    /// Model servers, as `HOST[:PORT]` or `@models`. The sandbox can reach them, and each step that
    /// it sends there ends a turn. Default: with a network, those of its team or else of its host.
    /// The only entry `none` turns that default off.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub model_at: Vec<String>,
    /// Default: [`Fallback::Files`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_unrestorable: Option<Fallback>,
    /// A turn fails if its processes cannot be dumped, instead of committing its files alone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub require_processes: bool,
    /// When the result of a command returns.
    #[serde(skip_serializing_if = "ResultDurability::is_default")]
    pub durability: ResultDurability,
    /// A turn that cannot have touched the background processes keeps their last dump. A restore
    /// may then take back up to 30 s of their work that nobody has seen. Groups and microVMs
    /// always dump.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_untouched_servers: bool,
    /// Lets programs such as bubblewrap make namespaces and mounts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nested_namespaces: bool,
    /// Its programs count its own CPUs and memory, and not the host's. It needs `cpu_millis`, and
    /// forks inherit it. Default: true if its team or its host says so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_size: Option<bool>,
    /// Default: the demand of its team, or else the choice of its host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// Features that each of its hosts must have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// It sleeps after so many idle seconds; 0 for never. Default: that of its host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep_after_s: Option<u32>,
    /// The host on which it starts, by its name or the start of its id. Default: a host with free
    /// memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// If no host has free memory, waits for so many seconds, at most a day. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_s: Option<u32>,
    /// It expires so many seconds after its last renewal. Default: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u32>,
    /// Needs `ttl_s`. Default: [`OnExpiry::Sleep`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_expiry: Option<OnExpiry>,
    /// At most 64, with 128 bytes in each key or value and 4 KiB in all. Forks inherit them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The text of its [`Annotation`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    /// If set, repeating the request makes no second sandbox: it answers with the first.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

impl CreateSandbox {
    /// Returns whether it asks for a volume or a mounted image.
    pub fn has_volumes(&self) -> bool {
        !self.volumes.is_empty() || !self.image_mounts.is_empty()
    }
}

/// The command for which a sandbox was created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MainCommand {
    pub key: String,
    /// Set once it has ended, as a shell would report it. It follows rollbacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
    /// The sandbox is deleted shortly after the end of the command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removes_sandbox: bool,
}

/// The boundary between a sandbox and its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Isolation {
    /// It shares the kernel of its host.
    #[default]
    Container,
    /// It is a microVM with its own kernel.
    Vm,
}

impl Isolation {
    pub fn is_container(&self) -> bool {
        *self == Self::Container
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Vm => "vm",
        }
    }
}

impl std::str::FromStr for Isolation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::Container, Self::Vm]
            .into_iter()
            .find(|one| one.name() == text);
        found.ok_or_else(|| "choose container or vm".into())
    }
}

/// How much of a command's turn is safe when its result returns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ResultDurability {
    /// The result and the checkpoint are committed.
    #[default]
    Committed,
    /// The result is committed, and the checkpoint follows before the next command starts. If the
    /// sandbox or its host dies in between, the command runs again.
    Journaled,
}

impl ResultDurability {
    pub fn is_default(&self) -> bool {
        *self == Self::Committed
    }
}

/// The way on after a failure, if no host can restore the processes of the newest checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Fallback {
    /// Restore its files without processes.
    Files,
    /// Restore an older checkpoint, whole. The turns after it are lost.
    Older,
    /// Try again now and then, until a user decides.
    Wait,
}

/// A host directory mounted into a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MountSpec {
    pub source: String,
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
}

/// The state of a sandbox on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SandboxState {
    Running,
    Paused,
    /// Not running here. It can be restored from its last checkpoint.
    Dead,
    /// The sandbox is being created or restored.
    Starting,
}

impl SandboxState {
    /// Returns the state of a sandbox that runs here and may be paused.
    pub fn of_running(paused: bool) -> Self {
        if paused { Self::Paused } else { Self::Running }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxInfo {
    pub id: SandboxId,
    pub name: String,
    pub image: String,
    pub domain: DomainId,
    pub state: SandboxState,
    /// Set for a dead sandbox that only sleeps: the next request that needs it wakes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asleep_since_ms: Option<u64>,
    /// Set if its creation had a `main_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_command: Option<MainCommand>,
    /// Absent if it never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<Lifetime>,
    /// The labels of its creation, and `retention_labels` over them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The labels that an operator gave it. Only these select retention rules.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retention_labels: BTreeMap<String, String>,
    /// The host of the cluster that runs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Why it is on that host. Only the request for a single sandbox tells this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    pub epoch: Epoch,
    /// The last committed turn.
    pub turn: TurnNo,
    /// The checkpoint with the state at that turn's end.
    pub checkpoint: Option<CheckpointId>,
    /// The size of that state without the image: new and changed files, and memory.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub checkpoint_bytes: u64,
    pub created_ms: u64,
    /// The error of the last capture, if it failed. The sandbox runs on, but its newest state is
    /// not safe yet.
    pub capture_error: Option<String>,
    /// Why the newest checkpoint has only the files, although processes lived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks_processes: Option<String>,
    /// Why its last restore on this host left processes behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes_lost: Option<String>,
    /// Why processes that its last restore on this host brought back may not recognise their files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_lost: Option<String>,
    /// The programs that may go wrong after its last restore on this host, with the reasons: random
    /// generators, start times of processes, CPU clocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub programs_at_risk: Option<String>,
    /// The incidents that mask its state. Checkpoints keep them, and forks inherit them. It is
    /// absent if it is unknown: if the host could not look for incidents in time, during a failover,
    /// and in a listing for a sandbox that is dead or has processes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<super::Incident>>)]
    pub mask: Option<super::Incidents>,
    /// The time for which hosts have kept it from its work, or its requests from their responses,
    /// since its creation or its last rollback. It is absent if the sandbox does not run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_ms: Option<u64>,
    /// The name of the client that has taken it over last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[serde(default, skip_serializing_if = "ResultDurability::is_default")]
    pub durability: ResultDurability,
    /// A turn that cannot have touched the background processes keeps their last dump.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_untouched_servers: bool,
    /// A command ran again at its last restore on this host, and its result differed from the one
    /// that its caller got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged: Option<String>,
    /// The oldest 100 writes that wait for a decision. A listing has them only for a sandbox that
    /// runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_writes: Vec<WriteInfo>,
    /// State that no checkpoint covers, such as `host directory /data at /mnt`.
    pub not_covered: Vec<String>,
    /// Lines of gitignore syntax: the daemon's rules, the agent's and the sandbox's own. Changes of
    /// matching paths alone need no checkpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignore: Vec<String>,
    /// The profile of its agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// The model servers whose steps end its turns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub model_at: Vec<String>,
    /// Features that each of its hosts must have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
    /// The last time that the sandbox died by itself, since the daemon started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_death: Option<SandboxDeath>,
    /// Why no host runs the sandbox, although it should be running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stranded: Option<String>,
    /// How the sandbox came to its present host, if the store assigned it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival: Option<Arrival>,
    /// Processes that the kernel killed for lack of memory while the sandbox lived on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub oom_kills: u64,
    /// Its restored processes need more memory than its limit. It has a higher one until they fit
    /// at the end of a turn.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memory_limit_raised: bool,
    #[serde(default)]
    pub limits: SandboxLimits,
    /// Its programs count these limits as the size of their machine. `warnings` has the exceptions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_size: bool,
    #[serde(default)]
    pub isolation: Isolation,
    /// The containers of a group. Empty for other sandboxes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceInfo>,
    /// Its volumes and mounted images. Only the request for a single sandbox tells that a writer
    /// has lost its volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<AttachedVolume>,
    /// A sentence for each of its options that has no effect on its kind of sandbox. The result of
    /// a creation also names the differences from Docker that its programs are going to meet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(default, skip_serializing_if = "Activity::is_empty")]
    pub activity: Activity,
}

/// The turns of a sandbox on its present host, since the daemon started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// The number of boundaries with each verdict.
    pub verdicts: BTreeMap<Verdict, u64>,
    pub sent_bytes: u64,
    /// How long the last results and answers were held back, oldest first.
    pub exposed_us: Vec<u64>,
    /// Answers that came from the journal.
    pub replayed_answers: u64,
    /// Answers that an agent got although their checkpoint or journal entry was late or had failed.
    pub unprotected_answers: u64,
    /// POSTs and WebSockets that the model proxy passed on without knowing them. They end no turn.
    #[serde(default)]
    pub unrecognized_requests: u64,
    /// The path of the last of these, without its query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unrecognized_path: Option<String>,
}

impl Activity {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A restore on another host. Its times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Arrival {
    /// Why the sandbox did not stay, such as `host a is lost`.
    pub reason: String,
    /// The last turn that the restored sandbox has. Later commands ran anew, or not at all.
    pub turn: TurnNo,
    /// Why committed turns after `turn` are lost, if the newest checkpoint could not be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back: Option<String>,
    /// When the store chose the new host.
    pub assigned_ms: u64,
    /// When the new host began the restore.
    pub began_ms: u64,
    /// When the new host had fetched the files and process images.
    pub fetched_ms: u64,
    pub restored_ms: u64,
    pub fetched_bytes: u64,
}

/// An end of a sandbox that no user asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxDeath {
    pub reason: DeathReason,
    /// When the daemon noticed it.
    pub at_ms: u64,
    /// Why a sandbox that ran out of memory was not restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_restored: Option<String>,
    /// A known cause if `reason` is `killed`, such as lost writes or the kernel panic of a microVM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// The reason of a sandbox's death.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DeathReason {
    /// The kernel killed it for lack of memory. The daemon restores the newest checkpoint.
    OutOfMemory,
    /// Somebody killed it, or its guest has ended. It stays dead until it is restored.
    Killed,
}

/// The limits of a sandbox. A sandbox of an older version may have no limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxLimits {
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    pub pids: Option<u32>,
    /// The space for the sandbox's own files, without its image.
    pub disk_bytes: Option<u64>,
    /// CPU time in thousandths of a CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
}

/// Gives a sandbox new limits. Absent fields keep their values. Only `cpu_millis` can be lowered.
/// The services of a group share each new limit in proportion to their present limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ResizeSandbox {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<u32>,
    /// A running sandbox is restored onto the larger disk, which closes its connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// CPU time in thousandths of a CPU, at least 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
}

/// A text that a client keeps with a sandbox. Rollbacks leave it, and forks do not inherit it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Annotation {
    /// The sandbox's name.
    pub sandbox: String,
    /// At most 128 KiB.
    pub text: String,
    /// A write must carry the version that it replaces. Any other version is a conflict.
    pub version: u64,
}

/// The resources that a running sandbox uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxUsage {
    /// Processor time since its last start or restore.
    pub cpu_us: u64,
    /// Includes `cache_bytes`.
    pub memory_bytes: u64,
    pub cache_bytes: u64,
    /// The part of `cache_bytes` without a disk behind it: shared memory, and files in memory.
    #[serde(default)]
    pub shared_bytes: u64,
    pub disk_bytes: u64,
}

/// Moves a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveSandbox {
    /// The name of the new host, or the start of its id.
    pub host: String,
}

/// Selects a page of sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SandboxRange {
    /// The id of the last sandbox of the previous page. It need not exist any more.
    pub after: Option<SandboxId>,
    /// The id at which the page ends at the latest.
    pub until: Option<SandboxId>,
    /// The most sandboxes in the page, from 1 to 1000. Default: 1000; others count as the nearest.
    pub limit: Option<u32>,
}

/// Narrows a list of sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SandboxFilter {
    /// Lists only the sandboxes that hosts run or that wait on a host, without pages. The cost does
    /// not grow with the others.
    #[serde(default)]
    pub living: bool,
}

/// The parameters of a removal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RemoveQuery {
    /// Also deletes the sandbox's checkpoints from the store.
    #[serde(default)]
    pub forget: bool,
}

/// The parameters of a stop.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct StopQuery {
    /// Leaves processes and memory out of the last checkpoint of a sandbox that runs.
    #[serde(default)]
    pub files_only: bool,
}

/// Fetches the newest checkpoint of a sandbox that is about to move to this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Prefetch {
    /// Fetches the process images too.
    pub with_processes: bool,
}

impl Prefetch {
    /// For a sandbox that still runs: its process images would be outdated at the move.
    pub const FILES: Self = Self {
        with_processes: false,
    };
    /// For a sandbox that has taken its last checkpoint.
    pub const EVERYTHING: Self = Self {
        with_processes: true,
    };
}

/// Takes a sandbox over from earlier clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TakeOver {
    /// A name that no other client uses: 1 to 64 letters, digits and `. _ -`.
    pub owner: String,
}
