//! Finding the host that answers for a sandbox. The API and its forwarding call [`Host::locate`].
//! This file also keeps the host's list of sandboxes in step with the store.

use std::net::SocketAddr;
use std::sync::Arc;

use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::hosts::{Assignment, HostState};
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::cluster::Cluster;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::sandbox::{Sandbox, TurnState};

/// The place of a sandbox.
pub(crate) enum Location {
    /// This host answers: the sandbox runs here, or nowhere.
    Here(Arc<Sandbox>),
    At(RemoteSandbox),
    /// A host will run it soon. The reason is for people.
    Pending(String),
    /// Every active host that fits it failed to restore it. The reason is for people.
    Stranded(String),
}

/// A sandbox on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemoteSandbox {
    pub(crate) id: SandboxId,
    pub(crate) addr: SocketAddr,
}

impl Host {
    /// Finds the host that answers for a sandbox.
    pub(crate) async fn locate(&self, which: &str) -> Result<Location> {
        let known = self.find(which);
        let Some(cluster) = &self.cluster else {
            return Ok(Location::Here(known?));
        };
        if !cluster.has_lease() {
            let text = "this host cannot reach its cluster; ask another one";
            return Err(HostError::new(ErrorKind::Unavailable, text));
        }
        if let Ok(sandbox) = known {
            if sandbox.info().state != SandboxState::Dead {
                return Ok(Location::Here(sandbox));
            }
            if let Some(place) = self.find_place(cluster, sandbox.id).await? {
                return Ok(place);
            }
        }
        // It runs nowhere, or another sandbox has its name by now.
        self.learn_sandboxes().await?;
        let sandbox = self.find(which)?;
        if let Some(place) = self.find_place(cluster, sandbox.id).await? {
            return Ok(place);
        }
        self.refresh_stopped(&sandbox).await?;
        Ok(Location::Here(sandbox))
    }

    /// Finds the host of a sandbox that does not run here. Returns `None` if it is to run nowhere.
    /// If it is assigned to this host, also hastens its start.
    async fn find_place(&self, cluster: &Cluster, id: SandboxId) -> Result<Option<Location>> {
        let info = self.store.client.assignment(id).await?;
        let Some(assignment) = info.assignment.filter(|a| a.wanted) else {
            return Ok(None);
        };
        let (mut host, mut at) = (info.holder, &assignment.holder);
        // During a move, the old host answers until it has left.
        if !assignment.leaving.is_empty() {
            at = &assignment.leaving;
            let hosts = self.store.client.hosts().await?;
            host = hosts.into_iter().find(|host| host.id == *at);
        } else if at.is_empty() {
            return self.describe_unassigned(&assignment).await.map(Some);
        }
        if *at == cluster.id.0[..] {
            cluster.callers.lock().insert(id);
            // The list with this assignment may not have come yet.
            cluster.renew_now();
            let text = "this host is about to start it";
            return Ok(Some(Location::Pending(text.into())));
        }
        let Some(host) = host else {
            let text = "its host has left the cluster";
            return Ok(Some(Location::Pending(text.into())));
        };
        let is_alive = HostState::of(host.state).is_none_or(HostState::has_lease);
        Ok(Some(match host.addr.parse() {
            Ok(addr) if is_alive => Location::At(RemoteSandbox { id, addr }),
            _ => Location::Pending(format!("its host {} is lost", host.name)),
        }))
    }

    /// Tells a sandbox that gets a host soon from one that no host can restore.
    async fn describe_unassigned(&self, assignment: &Assignment) -> Result<Location> {
        let reason = &assignment.reason;
        let was_tried = !assignment.refused_by.is_empty();
        if was_tried && !self.has_untried_host(assignment).await? {
            return Ok(Location::Stranded(format!(
                "no host can restore it: {reason}"
            )));
        }
        Ok(Location::Pending(format!("no host has it yet: {reason}")))
    }

    /// Returns whether another host may still restore a sandbox that its holder cannot restore.
    async fn has_untried_host(&self, assignment: &Assignment) -> Result<bool> {
        let hosts = self.store.client.hosts().await?;
        let origin = hosts.iter().find(|host| host.id == assignment.origin);
        Ok(hosts.iter().any(|host| {
            host.id != assignment.holder
                && HostState::of(host.state) == Some(HostState::Active)
                && assignment.fits(host, origin)
                && !assignment.refusals().any(|id| id == host.id)
        }))
    }

    /// Describes a sandbox, and why it runs nowhere if it should run.
    pub(crate) async fn show(&self, which: &str) -> Result<SandboxInfo> {
        let sandbox = self.find(which)?;
        let mut info = self.describe(&sandbox);
        if let Some(cluster) = &self.cluster
            && info.state == SandboxState::Dead
        {
            info.stranded = match self.find_place(cluster, sandbox.id).await? {
                Some(Location::Stranded(why) | Location::Pending(why)) => Some(why),
                Some(Location::At(_)) => Some("another host is starting it".into()),
                _ => None,
            };
        }
        Ok(info)
    }

    /// Returns whether a sandbox is still where it was found.
    pub(crate) async fn is_still_there(
        &self,
        cluster: &Cluster,
        at: &RemoteSandbox,
    ) -> Result<bool> {
        let place = self.find_place(cluster, at.id).await?;
        Ok(matches!(place, Some(Location::At(now)) if now == *at))
    }

    /// Returns whether a sandbox is to stay where it was found.
    pub(crate) async fn stays_there(&self, cluster: &Cluster, at: &RemoteSandbox) -> Result<bool> {
        let assignment = self.store.client.assignment(at.id).await?.assignment;
        let is_leaving = assignment.is_some_and(|a| !a.leaving.is_empty());
        Ok(!is_leaving && self.is_still_there(cluster, at).await?)
    }

    /// Reads the newest turn of a sandbox that runs nowhere. Other hosts may have run it meanwhile.
    async fn refresh_stopped(&self, sandbox: &Sandbox) -> Result<()> {
        // If the state is locked, the task that locked it has newer information.
        let Ok(mut state) = sandbox.turn_state.try_lock() else {
            return Ok(());
        };
        let known = self.store.client.sandbox(sandbox.id).await?;
        let Some(known) = known.filter(|_| state.running.is_none()) else {
            return Ok(());
        };
        (state.epoch, state.turn) = (known.epoch, known.last_turn);
        let head = self.store.head(sandbox.id).await?;
        state.previous = head.map(|(id, manifest, _)| (id, manifest));
        sandbox.publish(&state, SandboxState::Dead);
        Ok(())
    }

    /// Finds a sandbox that may be new to this host.
    pub(crate) async fn find_in_store(&self, which: &str) -> Result<Arc<Sandbox>> {
        if let Ok(known) = self.find(which) {
            return Ok(known);
        }
        self.learn_sandboxes().await?;
        self.find(which)
    }

    /// Learns the sandboxes of the store, and forgets those that are gone.
    pub(crate) async fn learn_sandboxes(&self) -> Result<()> {
        let known = self.store.client.sandboxes().await?;
        for sandbox in &known {
            self.learn_sandbox(sandbox)?;
        }
        for sandbox in self.all() {
            let is_gone = !known.iter().any(|known| known.id == sandbox.id);
            // A sandbox that is being created may not be in `known` yet.
            if is_gone && sandbox.info().state == SandboxState::Dead {
                self.unlist(sandbox.id);
            }
        }
        Ok(())
    }

    /// Returns the sandbox of a record, and lists it if it is new. None if it belongs to another
    /// domain.
    pub(crate) fn learn_sandbox(&self, known: &StoredSandbox) -> Result<Option<Arc<Sandbox>>> {
        if let Some(sandbox) = self.find_by_id(known.id) {
            return Ok(Some(sandbox));
        }
        let what = format!("sandbox {}", known.name);
        let Some(record) = self.store.open_record(&what, &known.meta)? else {
            return Ok(None);
        };
        let sandbox = Sandbox::new(
            known.id,
            record,
            self.sandbox_dir(known.id),
            &self.config,
            TurnState::new(known.epoch, known.last_turn),
        );
        Ok(Some(self.insert_new(sandbox)))
    }
}
