//! This host as a member of a cluster: its id, its lease, and the sandboxes that the store assigns
//! to it. `cluster/` keeps them current and acts on them.
//!
//! A daemon without `--listen` is alone and has no [`Membership`].
//! `docs/design/70-hosts-and-leases.md` explains why at most one copy of a sandbox runs.

pub mod admitted;
pub mod certificate;
pub(crate) mod claims;
pub mod identity;
pub mod invitation;
pub mod kept;
pub(crate) mod last_call;
pub mod lease_guard;
pub mod links;
pub mod moves;
pub mod pass;
pub mod peers;
pub(crate) mod pollers;
pub mod revocations;
pub mod spot_token;
pub mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_proto::hosts::{Assignment, Host as HostRecord, HostProfile, Lease, MACHINE_BYTES};
use tidepool_proto::manifest::Compat;
use tidepool_proto::{HostId, HostRun, SandboxId};
use tidepool_store_client::Client;
use tidepool_thread_safe::ThreadSafe;
use tokio::sync::{Notify, Semaphore};

use crate::error::{Context, Result};
use crate::membership::certificate::HostCertificate;
use crate::membership::identity::{create_id, load_id, name_machine};
use crate::membership::invitation::OpenInvitations;
use crate::membership::last_call::LastCall;
use crate::membership::lease_guard::LeaseGuard;
use crate::membership::moves::Moves;
use crate::membership::peers::Peers;
use crate::membership::pollers::Pollers;
use crate::sandbox::Sandbox;
use crate::state::lease::HostLease;

/// Sandboxes whose files are fetched at the same time, before they move here.
const MAX_PREFETCHES: usize = 4;

/// The state that a host has as a member of a cluster.
#[derive(ThreadSafe)]
pub struct Membership {
    /// The state directory.
    dir: PathBuf,
    /// The address of its API.
    pub addr: SocketAddr,
    /// This host's record in the store. Its `run` is an id that changes with each registration.
    record: Mutex<HostRecord>,
    guard: Arc<LeaseGuard>,
    pub lease: Arc<HostLease>,
    assignments: Mutex<AssignmentList>,
    /// Sandboxes that a task is creating, starting or leaving.
    busy: Mutex<BTreeSet<SandboxId>>,
    pub prefetches: Semaphore,
    /// Sandboxes for whose start here a request waits. They are started first.
    pub awaited: Mutex<BTreeSet<SandboxId>>,
    renewal_request: Notify,
    /// Asks for a look at the store nodes now, since a machine may have died.
    pub probe_request: Notify,
    pub last_call: LastCall,
    pub moves: Moves,
    /// The requests that wait here for a host of their sandbox.
    pub pollers: Pollers,
    pub peers: Peers,
    pub invitations: OpenInvitations,
    /// The lowest number of living voters in any raft group of the store. `None` if unknown.
    pub copies: Mutex<Option<u64>>,
}

/// The assignments of this host, as of its last renewal.
#[derive(Default)]
struct AssignmentList {
    /// 0 if the host has no list: the store's versions begin at 1.
    version: u64,
    by_sandbox: BTreeMap<SandboxId, Assignment>,
}

/// The properties of a new member.
pub struct Member<'a> {
    pub name: String,
    pub addr: SocketAddr,
    pub compat: &'a Compat,
    pub features: Vec<String>,
    pub memory_bytes: u64,
    pub forget_after_s: u32,
    pub certificate: Arc<HostCertificate>,
}

impl Membership {
    /// Prepares a member whose state lies in `dir`. It has no lease yet.
    pub fn open(dir: &Path, guard: Arc<LeaseGuard>, member: Member<'_>) -> Result<Self> {
        let id = load_id(dir)?.map_or_else(|| create_id(dir), Ok)?;
        let record = HostRecord {
            id: id.0.to_vec().into(),
            name: member.name,
            addr: member.addr.to_string(),
            profile: Some(HostProfile {
                memory_bytes: member.memory_bytes,
                features: member.features,
                ..member.compat.into()
            }),
            forget_after_s: member.forget_after_s,
            ..HostRecord::default()
        };
        Ok(Self {
            dir: dir.to_owned(),
            record: Mutex::new(record),
            lease: guard.lease.clone(),
            guard,
            assignments: Mutex::default(),
            busy: Mutex::default(),
            prefetches: Semaphore::new(MAX_PREFETCHES),
            awaited: Mutex::default(),
            renewal_request: Notify::new(),
            probe_request: Notify::new(),
            last_call: LastCall::default(),
            moves: Moves::default(),
            pollers: Pollers::default(),
            peers: Peers::new(member.certificate),
            invitations: OpenInvitations::default(),
            copies: Mutex::default(),
            addr: member.addr,
        })
    }

    pub fn id(&self) -> HostId {
        let id = self.record.lock().id.as_ref().try_into();
        HostId(id.unwrap_or_default())
    }

    /// Makes this host another one, which has no sandboxes.
    pub fn take_new_id(&self) -> Result<HostId> {
        let id = create_id(&self.dir)?;
        self.record.lock().id = id.0.to_vec().into();
        Ok(id)
    }

    /// Chooses a new run id, which names one registration of this host. Returns the host's record.
    pub fn begin_run(&self) -> HostRecord {
        let mut run = HostRun(rand::random());
        run.0[..MACHINE_BYTES].copy_from_slice(&name_machine(&self.dir));
        let mut record = self.record.lock();
        record.run = run.0.to_vec().into();
        record.clone()
    }

    /// Returns the host's record with its present run.
    pub fn record(&self) -> HostRecord {
        self.record.lock().clone()
    }

    pub fn run_id(&self) -> HostRun {
        let run = self.record.lock().run.as_ref().try_into();
        HostRun(run.unwrap_or_default())
    }

    pub fn has_lease(&self) -> bool {
        self.lease.is_valid()
    }

    /// Waits until the lease is valid and the lease guard has thawed the sandboxes.
    pub async fn wait_for_lease(&self) {
        self.lease.wait_until_valid().await;
    }

    /// Sets the end of the lease, after making sure that a guard will freeze the sandboxes then.
    pub fn extend_lease(&self, end: Duration) -> Result<()> {
        self.guard.extend_lease(end)
    }

    /// Asks for a renewal of the lease now, since there may be new assignments.
    pub fn request_renewal(&self) {
        self.renewal_request.notify_one();
    }

    pub async fn wait_for_renewal_request(&self) {
        self.renewal_request.notified().await;
    }

    pub fn list_version(&self) -> u64 {
        self.assignments.lock().version
    }

    /// Forgets the version of the last list, so that [`Self::accept_list`] takes the next one.
    pub fn forget_list_version(&self) {
        self.assignments.lock().version = 0;
    }

    /// Keeps a new list of assignments. If its version is known here, the store left the list out.
    pub fn accept_list(&self, lease: Lease) {
        let is_only_for_requests = self.record.lock().is_only_for_requests();
        (self.moves).set_draining(lease.is_draining || is_only_for_requests);
        let mut known = self.assignments.lock();
        if known.version == lease.list {
            return;
        }
        let by_sandbox = lease.assignments.into_iter().filter_map(|assignment| {
            let id = assignment.sandbox.as_ref().try_into().ok()?;
            Some((SandboxId(id), assignment))
        });
        *known = AssignmentList {
            version: lease.list,
            by_sandbox: by_sandbox.collect(),
        };
    }

    /// Lists the assignments to which `select` gives a value. It runs while the list is locked.
    pub fn select_assignments<T>(
        &self,
        select: impl Fn(SandboxId, &Assignment) -> Option<T>,
    ) -> Vec<(SandboxId, Assignment, T)> {
        let list = self.assignments.lock();
        let selected = (list.by_sandbox.iter())
            .filter_map(|(id, found)| select(*id, found).map(|value| (*id, found.clone(), value)));
        selected.collect()
    }

    pub fn find_assignment(&self, sandbox: SandboxId) -> Option<Assignment> {
        self.assignments.lock().by_sandbox.get(&sandbox).cloned()
    }

    /// Returns the wait of a sandbox that is assigned to this host and lacks memory.
    pub fn find_wait(&self, sandbox: SandboxId) -> Option<moves::Wait> {
        let version = self.find_assignment(sandbox)?.version;
        self.moves.find_wait(sandbox, version)
    }

    /// Returns the assignment under which a sandbox runs here, or a newer one. Asks the store if
    /// the list with that assignment has not come yet.
    pub async fn load_assignment(
        &self,
        client: &Client,
        sandbox: &Sandbox,
    ) -> Result<Option<Assignment>> {
        match self.find_assignment(sandbox.id) {
            Some(known) if known.version >= sandbox.assignment() => Ok(Some(known)),
            _ => Ok(client.assignment(sandbox.id).await?.assignment),
        }
    }

    /// Counts the assigned sandboxes that are not moving. The store's bookings count the others.
    pub(crate) fn count_settled(&self) -> usize {
        let list = self.assignments.lock();
        let settled = list.by_sandbox.values().filter(|a| a.leaving.is_empty());
        settled.count()
    }

    /// Returns whether the copy of a sandbox that lies here is the one that may run.
    pub fn may_run(&self, sandbox: &Sandbox) -> bool {
        let list = self.assignments.lock();
        list.by_sandbox.get(&sandbox.id).is_some_and(|assignment| {
            let own = sandbox.assignment();
            // A leaving host may still run its copy: the new holder waits until it has left.
            assignment.leaving == self.id().0[..]
                || assignment.holder == self.id().0[..] && assignment.version == own
        })
    }

    pub fn is_busy(&self, sandbox: SandboxId) -> bool {
        self.busy.lock().contains(&sandbox)
    }

    /// Marks a sandbox as worked on. Returns `None` if another task already works on it.
    pub fn begin_work(&self, sandbox: SandboxId) -> Option<Work<'_>> {
        let began = self.busy.lock().insert(sandbox);
        // Build `Work` lazily: dropping an unused one would clear the other task's mark.
        began.then(|| Work {
            membership: self,
            sandbox,
        })
    }
}

/// Marks a sandbox as busy until it is dropped.
pub struct Work<'a> {
    membership: &'a Membership,
    sandbox: SandboxId,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        self.membership.busy.lock().remove(&self.sandbox);
    }
}

/// Binds the address at which other hosts reach this one.
pub fn listen(addr: SocketAddr) -> Result<TcpListener> {
    let listener = TcpListener::bind(addr).context(format!("listening on {addr}"))?;
    listener
        .set_nonblocking(true)
        .context("preparing the listener")?;
    Ok(listener)
}
