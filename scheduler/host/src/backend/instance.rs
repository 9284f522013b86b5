//! The handle on a running instance. Requests use it without waiting for a turn.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tidepool_fs::ChunkSource;
use tidepool_proto::api::SandboxUsage;
use tidepool_runtime::{InitClient, Router, SandboxName, SandboxSpec, Traffic};
use tidepool_scheduler_core::merge::Merge;
use tokio::net::{TcpListener, TcpStream};

use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{HostError, Result};

/// One life of a sandbox. A handle may outlive it, and keeps none of its resources.
#[async_trait]
pub(crate) trait Instance: Send + Sync {
    /// Returns its name, which a later instance of the sandbox may have again.
    fn name(&self) -> &SandboxName;

    /// Lists the containers of a group, in the order of its services. Another instance has none.
    /// Ports, files and processes of a group are those of its default service.
    fn list_services(&self) -> &[Member] {
        &[]
    }

    /// Returns whether its init lives. It must not wait for the instance: callers hold locks.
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

    /// Connects to a server on its loopback.
    async fn connect(&self, port: u16) -> Result<TcpStream>;

    /// Listens on its loopback, also while it is frozen.
    async fn listen(&self, port: u16) -> Result<TcpListener>;

    /// Returns the place at which all its traffic ends, if it is filtered.
    async fn find_router(&self) -> Option<Arc<Router>>;

    /// Counts the bytes from a listener of the host that a client inside has yet to read.
    async fn count_unread_bytes(&self, listener_port: u16, client_port: u16) -> u64;

    /// Returns whether a path exists. Links are followed as they are inside.
    async fn has_file(&self, path: &str) -> bool;

    /// Writes the edits of a merge while it is frozen, after `Capturer::read_files`.
    async fn apply_merge(&self, merge: Merge, chunks: Box<dyn ChunkSource + Send>)
    -> Result<Merge>;

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>>;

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

    /// Gives it the limits of memory, processes and CPU time that `spec` has.
    async fn change_limits(&self, _spec: &SandboxSpec) -> Result<()> {
        Err(HostError::invalid("this kind of sandbox cannot be resized"))
    }

    /// Returns whether it runs under a higher memory limit than its own, which its restore needed.
    fn is_memory_limit_raised(&self) -> bool;

    /// Lowers a raised memory limit, if the instance fits its own by now.
    async fn retry_memory_limit(&self);

    /// Describes the system calls that freezes have cut short since the last call, if any.
    fn take_cut_calls(&self) -> Option<String>;

    /// Notes that its directory was renamed while it is frozen. It resumes only at its own place.
    fn note_moved_dir(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()>;
}

impl dyn Instance {
    /// Returns whether both are the same life of a sandbox.
    pub(crate) fn is_same(&self, other: &dyn Instance) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// One container of a sandbox, with its init.
#[derive(Clone)]
pub(crate) struct Member {
    /// `None` if the sandbox is no group.
    pub(crate) service: Option<String>,
    pub(crate) init: InitClient,
    pub(crate) instance: Arc<dyn Instance>,
}

pub(crate) fn refuse_merge() -> HostError {
    HostError::invalid("groups cannot be merged; copy the files of a service with `tidepool cp`")
}

pub(crate) struct ProcessInfo {
    /// Its pid inside.
    pub(crate) pid: u32,
    pub(crate) argv: Vec<String>,
    pub(crate) age: Duration,
}
