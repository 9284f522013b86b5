//! One host as the operations see it. `daemon/startup.rs` builds the [`Host`]; the API, `cluster/`
//! and `operations/` share it.
//!
//! | part | responsibility |
//! |---|---|
//! | [`Registry`] | knows the sandboxes of the store, by name and id |
//! | [`Catalog`] | follows the times to live, the sleepers and the E2B records of the domain |
//! | [`Launcher`] | starts and ends their copies on this machine |
//! | [`StartTrials`] | finds out whether starts fail for a cause of this host |
//! | [`ReadyInstances`] | restores checkpoints ahead of forks and rollbacks |
//! | [`Claims`] | takes and gives up the right to run a sandbox |
//! | [`Locator`] | finds the host that answers for a sandbox |

pub mod catalog;
mod e2b;
pub mod lapses;
pub(crate) mod launcher;
pub mod listing;
pub mod locator;
pub mod overview;
pub mod placement;
pub mod predecessor;
pub mod ready;
pub(crate) mod registry;
pub mod sandbox_ref;
pub mod space;
pub(crate) mod start_trials;

use std::ops::Deref;
use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tidepool_proto::api::SandboxState;
use tidepool_proto::mask::Disturbance;
use tidepool_thread_safe::ThreadSafe;
use tokio::sync::mpsc::UnboundedSender;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::host::catalog::Catalog;
use crate::host::launcher::Launcher;
use crate::host::locator::Locator;
use crate::host::ready::ReadyInstances;
use crate::host::registry::Registry;
use crate::host::start_trials::StartTrials;
use crate::keyed_locks::KeyedLocks;
use crate::membership::Membership;
use crate::membership::claims::Claims;
use crate::sandbox::{Sandbox, TurnState};
use crate::teams::reservations::ReservationBook;

/// The sandboxes of one host and its place in a cluster, on top of a [`HostContext`].
#[derive(ThreadSafe)]
pub struct Host {
    context: Arc<HostContext>,
    pub sandboxes: Registry,
    pub catalog: Catalog,
    pub launcher: Launcher,
    pub start_trials: Arc<StartTrials>,
    pub ready: Arc<ReadyInstances>,
    pub claims: Claims,
    pub reservations: ReservationBook,
    /// Held, by volume, during a change of its files from outside a sandbox.
    pub editing_volumes: KeyedLocks,
    /// Failed creations that a host without a cluster could not delete yet.
    pub undeleted: parking_lot::Mutex<Vec<SandboxId>>,
    /// None if this host is alone.
    pub membership: Option<Arc<Membership>>,
}

impl Deref for Host {
    type Target = Arc<HostContext>;

    fn deref(&self) -> &Arc<HostContext> {
        &self.context
    }
}

impl Host {
    /// Makes a host that knows no sandboxes yet. `deaths` receives those whose init ends.
    pub fn new(
        context: Arc<HostContext>,
        membership: Option<Arc<Membership>>,
        deaths: UnboundedSender<SandboxId>,
    ) -> Self {
        let ready = Arc::new(ReadyInstances::new(context.clone(), membership.clone()));
        Self {
            sandboxes: Registry::new(context.clone()),
            catalog: Catalog::default(),
            launcher: Launcher::new(context.clone(), ready.clone(), deaths),
            start_trials: Arc::new(StartTrials::new(context.clone())),
            ready,
            claims: Claims::new(context.store.client.clone(), membership.clone()),
            reservations: ReservationBook::new(context.store.clone()),
            editing_volumes: KeyedLocks::default(),
            undeleted: Default::default(),
            membership,
            context,
        }
    }

    /// Lets each event about a sandbox carry its labels.
    pub fn label_events(self: &Arc<Self>) {
        let host = Arc::downgrade(self);
        self.events.take_labels_from(Box::new(move |id| {
            let sandbox = host.upgrade().and_then(|host| host.sandboxes.get(id));
            sandbox
                .map(|sandbox| sandbox.settings.labels())
                .unwrap_or_default()
        }));
    }

    /// Brings the catalog up to date. Without `needs_all`, it may lack old records.
    pub async fn update_catalog(&self, needs_all: bool) -> Result<()> {
        Box::pin((self.catalog).update(&self.store, &self.sandboxes, needs_all)).await
    }

    pub fn locator(&self) -> Locator<'_> {
        Locator {
            store: &self.store,
            sandboxes: &self.sandboxes,
            membership: self.membership.as_deref(),
        }
    }

    pub fn require_membership(&self) -> Result<&Membership> {
        self.membership.as_deref().ok_or_else(|| {
            HostError::conflict(
                "this host is alone; set `listen` in its configuration file, or start its daemon \
                 with --listen HOST:PORT",
            )
        })
    }

    /// Opens a started sandbox to commands, and limits its disk to its share of the free space.
    pub async fn publish_running(&self, sandbox: &Sandbox, state: &TurnState) {
        sandbox.finish_start(state);
        self.comebacks.remove(sandbox.id);
        let (space, disk) = (self.disks.space.clone(), sandbox.dir.disk());
        let admitted = tasks::spawn_blocking(move || space.admit(disk)).await;
        if !admitted.unwrap_or(false)
            && let Err(e) = self.share_disk_space().await
        {
            tracing::debug!(error = %e, "cannot share the disk space yet");
        }
    }

    /// Shares the free disk space among the sandboxes.
    pub async fn share_disk_space(&self) -> Result<()> {
        let mut sandboxes = self.sandboxes.list_on_disk()?;
        // A start needs room for the overlay's directories, also on a full disk.
        sandboxes.retain(|s| s.noted_state() != SandboxState::Starting);
        let mut disks = self.disks.list_builds();
        disks.extend(sandboxes.iter().map(|s| s.dir.disk()));
        let context: Arc<HostContext> = (**self).clone();
        let (full, shared) = tasks::spawn_blocking({
            let context = context.clone();
            move || {
                let space = &context.disks.space;
                // This comes first: a disk that gets its whole room again hides the cause.
                sandboxes.retain(|sandbox| {
                    let instance = sandbox.instance().filter(|_| space.is_squeezing());
                    instance.is_some_and(|instance| instance.has_met_full_disk(false))
                });
                let shared = space.share(&disks);
                context.backends.watch_full_disks(space.is_squeezing());
                (sandboxes, shared)
            }
        })
        .await?;
        for sandbox in full {
            sandbox.report_incident(&context, Disturbance::FullDisk.judge());
        }
        shared
    }
}
