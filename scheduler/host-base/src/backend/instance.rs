//! The handle on a running instance. Requests use it without waiting for a turn.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tidepool_fs::ChunkSource;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{InitClient, InputPipe, Router, SandboxName, SandboxSpec, Traffic};
use tidepool_scheduler_core::merge::Merge;
use tokio::net::{TcpListener, TcpStream};

use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;

/// One life of a sandbox. A handle may outlive it, and keeps none of its resources.
#[async_trait]
pub trait Instance: Send + Sync {
    /// Returns its name, which a later instance of the sandbox may have again.
    fn name(&self) -> &SandboxName;

    /// Lists its members: one for each service of a group in their order, or else the only member.
    fn list_members(&self) -> &[Member];

    /// Returns whether all its inits live. It must not wait for the instance: callers hold locks.
    fn is_alive(&self) -> bool;

    /// Returns whether it has ended or is about to.
    fn is_killed(&self) -> bool;

    async fn wait_for_end(&self);

    /// Tells why it has ended, if it did so by itself.
    fn explain_end(&self) -> Option<String> {
        None
    }

    /// Freezes all its processes, unless they are frozen.
    async fn pause(&self) -> Result<()>;

    async fn resume(&self) -> Result<()>;

    /// Returns the place at which all its traffic ends from now on. `None` if it has no network.
    async fn filter_traffic(&self) -> Result<Option<Arc<Router>>>;

    /// Counts the bytes from a listener of the host that a client inside has yet to read.
    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64;

    /// Refuses a merge whose edits it cannot take.
    fn check_merge(&self, _merge: &Merge) -> Result<()> {
        Ok(())
    }

    /// Writes the edits of a merge while it is frozen, after `Capturer::read_files`.
    async fn apply_merge(&self, merge: Merge, chunks: Box<dyn ChunkSource + Send>)
    -> Result<Merge>;

    async fn read_usage(&self) -> Result<SandboxUsage>;

    /// Reads the CPU time of its programs, without the upkeep that an idle instance needs too.
    /// Only the difference of two readings has a meaning.
    async fn read_busy_us(&self) -> Result<u64> {
        Ok(self.read_usage().await?.cpu_us)
    }

    /// Reads how much it has exchanged with the outside.
    async fn read_traffic(&self) -> Result<Traffic>;

    /// Reads how many more bytes its files may take.
    async fn read_free_bytes(&self) -> Result<u64>;

    /// Returns whether its disk has less room than its limit, and a write has failed there since
    /// the last call. With `counts_full`, a disk that is full now counts too. Blocks.
    fn has_met_full_disk(&self, _counts_full: bool) -> bool {
        false
    }

    /// Gives it the limits of memory, processes and CPU time that `spec` has.
    async fn change_limits(&self, spec: &SandboxSpec) -> Result<()>;

    /// Returns whether it runs under a higher memory limit than its own, which its restore needed.
    fn is_memory_limit_raised(&self) -> bool;

    /// Tells why most of its programs count the host's CPUs, although it has `own_size`.
    fn explain_size_gap(&self) -> Option<String> {
        None
    }

    /// Lowers a raised memory limit, if the instance fits its own by now.
    async fn retry_memory_limit(&self);

    /// Describes the system calls that freezes have cut short since the last call, if any.
    fn take_cut_calls(&self) -> Option<String>;

    /// Notes that its directory was renamed while it is frozen. It resumes only at its own place.
    fn note_moved_dir(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()>;
}

impl dyn Instance {
    /// Returns whether both are the same life of a sandbox.
    pub fn is_same(&self, other: &dyn Instance) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// One container of a sandbox, or the guest of a microVM.
#[derive(Clone)]
pub struct Member {
    /// `None` if the sandbox is no group.
    pub service: Option<String>,
    /// It serves the requests that name no service. Each instance has one such member.
    pub is_default: bool,
    pub init: InitClient,
    pub inside: Arc<dyn Interior>,
}

impl Member {
    /// Describes the member of a sandbox without services.
    pub(crate) fn alone(init: InitClient, inside: Arc<dyn Interior>) -> Self {
        Self {
            service: None,
            is_default: true,
            init,
            inside,
        }
    }
}

/// The ports, files and processes of one member.
#[async_trait]
pub trait Interior: Send + Sync {
    /// Connects to a server on its loopback.
    async fn connect(&self, port: u16) -> Result<TcpStream>;

    /// Listens on its loopback, also while it is frozen.
    async fn listen(&self, port: u16) -> Result<TcpListener>;

    /// Returns whether a path exists. Links are followed as they are inside.
    async fn has_file(&self, path: &str) -> bool;

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>>;

    /// Opens a way into the input of the job with this pid that passes init by, if there is one.
    async fn open_input(&self, _pid: u32) -> Option<InputPipe> {
        None
    }
}

pub struct ProcessInfo {
    /// Its pid inside.
    pub pid: u32,
    pub argv: Vec<String>,
    pub age: Duration,
}
