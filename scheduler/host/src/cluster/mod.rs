//! This host as a member of a cluster: its lease, the sandboxes that the store assigns to it, and
//! requests for sandboxes of other hosts.
//!
//! A daemon without `--listen` is alone and has none of this. `docs/design/70-hosts-and-leases.md`
//! explains why at most one copy of a sandbox runs.

pub(crate) mod assignments;
mod evacuation;
pub(crate) mod exec;
mod fleet;
mod forks;
pub(crate) mod forwarding;
pub(crate) mod invitation;
mod last_resort;
pub mod lease_guard;
pub(crate) mod location;
pub(crate) mod membership;
pub(crate) mod moves;
pub(crate) mod peers;
pub(crate) mod readiness;
pub mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_proto::hosts::{Assignment, Host as HostRecord, HostProfile};
use tidepool_proto::manifest::Compat;
use tidepool_proto::{HostId, HostRun, SandboxId};
use tidepool_store_client::ClientIdentity;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use crate::cluster::invitation::OpenInvitations;
use crate::cluster::peers::Peers;
use crate::error::{Context, HostError, Result};
use crate::state::lease::LeaseFile;
use crate::state::synced_file::write_synced;

const ID_FILE: &str = "host.id";
/// Assigned sandboxes that start at the same time. More would only slow each other down.
const MAX_STARTS: usize = 4;

/// The part of a daemon that belongs to a cluster.
pub(crate) struct Cluster {
    pub(crate) id: HostId,
    /// The address of its API.
    addr: SocketAddr,
    /// This host's record in the store. Its `run` is an id that changes with each registration.
    record: Mutex<HostRecord>,
    /// The directory of the lease and of its guard.
    dir: PathBuf,
    cgroup_parent: String,
    pub(crate) lease: Arc<LeaseFile>,
    /// The version of this host's newest list of assignments, and the list.
    assignments: Mutex<(u64, BTreeMap<SandboxId, Assignment>)>,
    /// Sandboxes that a task is creating, starting or leaving.
    busy: Mutex<BTreeSet<SandboxId>>,
    /// Limits how many assigned sandboxes start at the same time.
    starts: Arc<Semaphore>,
    /// The same for sandboxes whose files are fetched before they move here.
    prefetches: Semaphore,
    /// Sandboxes for whose start here a request waits. They are started first.
    callers: Mutex<BTreeSet<SandboxId>>,
    /// Asks for a renewal now, since there may be new assignments.
    renew_now: Notify,
    /// When moves stop waiting, because this machine will be taken away. Set only in an evacuation.
    last_call: watch::Sender<Option<Instant>>,
    pub(crate) peers: Peers,
    invitations: OpenInvitations,
    /// The lowest number of living voters in any raft group of the store. `None` if unknown.
    pub(crate) copies: Mutex<Option<u64>>,
}

/// The properties of a new member.
pub(crate) struct Member<'a> {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    pub(crate) compat: &'a Compat,
    pub(crate) memory_bytes: u64,
    pub(crate) identity: &'a ClientIdentity,
}

impl Cluster {
    /// Prepares a member whose state lies in `dir`. It has no lease yet.
    pub(crate) fn open(dir: &Path, cgroup_parent: &str, member: Member<'_>) -> Result<Self> {
        let id = load_or_create_id(&dir.join(ID_FILE))?;
        let lease = LeaseFile::open(dir)?;
        if !lease_guard::is_running(dir)? {
            // The lease may be from before a reboot, which resets the lease's clock.
            lease.set_end(std::time::Duration::ZERO)?;
        }
        let record = HostRecord {
            id: id.0.to_vec().into(),
            name: member.name,
            addr: member.addr.to_string(),
            profile: Some(HostProfile {
                memory_bytes: member.memory_bytes,
                ..member.compat.into()
            }),
            ..HostRecord::default()
        };
        Ok(Self {
            id,
            record: Mutex::new(record),
            dir: dir.to_owned(),
            cgroup_parent: cgroup_parent.to_owned(),
            lease: Arc::new(lease),
            assignments: Mutex::default(),
            busy: Mutex::default(),
            starts: Arc::new(Semaphore::new(MAX_STARTS)),
            prefetches: Semaphore::new(MAX_STARTS),
            callers: Mutex::default(),
            renew_now: Notify::new(),
            last_call: watch::Sender::default(),
            peers: Peers::new(member.identity)?,
            invitations: OpenInvitations::default(),
            copies: Mutex::default(),
            addr: member.addr,
        })
    }

    /// Chooses a new run id, which names one registration of this host. Returns the host's record.
    fn begin_run(&self) -> HostRecord {
        let run = HostRun(rand::random());
        let mut record = self.record.lock();
        record.run = run.0.to_vec().into();
        record.clone()
    }

    fn run(&self) -> HostRun {
        let run = self.record.lock().run.as_ref().try_into();
        HostRun(run.unwrap_or_default())
    }

    /// Returns the assignment of a sandbox to this host.
    pub(crate) fn assignment(&self, sandbox: SandboxId) -> Option<Assignment> {
        self.assignments.lock().1.get(&sandbox).cloned()
    }

    fn is_busy(&self, sandbox: SandboxId) -> bool {
        self.busy.lock().contains(&sandbox)
    }

    /// Marks a sandbox as worked on. Returns `None` if another task already works on it.
    pub(crate) fn begin_work(&self, sandbox: SandboxId) -> Option<Work<'_>> {
        let began = self.busy.lock().insert(sandbox);
        // Build `Work` lazily: dropping an unused one would clear the other task's mark.
        began.then(|| Work {
            cluster: self,
            sandbox,
        })
    }
}

/// A sandbox that a task is creating, starting or leaving.
pub(crate) struct Work<'a> {
    cluster: &'a Cluster,
    sandbox: SandboxId,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        self.cluster.busy.lock().remove(&self.sandbox);
    }
}

/// Reads this host's id, or chooses one.
fn load_or_create_id(path: &Path) -> Result<HostId> {
    match std::fs::read_to_string(path) {
        Ok(text) => text
            .trim()
            .parse()
            .map_err(|e| HostError::invalid(format!("{} is damaged: {e}", path.display()))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let id = HostId(rand::random());
            write_synced(path, id.to_string().as_bytes(), 0o600)?;
            Ok(id)
        }
        Err(e) => Err(e).context(format!("reading {}", path.display())),
    }
}

/// Binds the address at which other hosts reach this one.
pub(crate) fn listen(addr: SocketAddr) -> Result<TcpListener> {
    let listener = TcpListener::bind(addr).context(format!("listening on {addr}"))?;
    listener
        .set_nonblocking(true)
        .context("preparing the listener")?;
    Ok(listener)
}
