//! Recovery of sandboxes when the daemon starts. `host/startup.rs` calls [`Host::adopt_all`].
//!
//! A sandbox that still runs here under the store's epoch is adopted. Its next turn reads all
//! files, since nobody watched it meanwhile. Dead sandboxes are removed from this host. So are
//! unfinished creations, sandboxes with an older epoch, and those that the store does not know.
//!
//! A member of a cluster leaves the sandboxes of other hosts alone, and restores those of its own
//! that do not run any more.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidepool_proto::api::SandboxState;
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_runtime::State;

use crate::cluster::membership::keep_lease;
use crate::cluster::readiness::{fetch_images, probe_store};
use crate::error::{Context, Result};
use crate::host::Host;
use crate::sandbox::record::runtime_name;
use crate::sandbox::{Sandbox, TurnState};
use crate::state::affiliation::{check_domain, check_store};

impl Host {
    /// Learns all sandboxes of the store, takes over those that run here and removes the rest from
    /// here.
    pub(crate) async fn adopt_all(self: Arc<Self>) -> Result<()> {
        let topology = self.store.client.topology().await?;
        check_domain(self.state.root(), &self.store.domain)?;
        check_store(self.state.root(), &topology.cluster)?;
        self.learn_sandboxes().await?;
        self.remove_unknown_sandboxes().await?;
        let mut sandboxes = self.all();
        if let Some(cluster) = &self.cluster {
            for sandbox in &sandboxes {
                let version = sandbox.dir.load()?.map_or(0, |local| local.assignment);
                sandbox.assignment.store(version, Ordering::Relaxed);
            }
            while let Err(e) = self.register(cluster).await {
                // `Fenced` means that the lease ended during the registration: try again.
                if e.kind != ErrorKind::Fenced {
                    return Err(e);
                }
                tracing::warn!(error = %e, "registering again");
            }
            tokio::spawn(keep_lease(Arc::downgrade(&self)));
            tokio::spawn(probe_store(Arc::downgrade(&self)));
            tokio::spawn(fetch_images(Arc::downgrade(&self)));
            // The lease guard may keep sandboxes frozen until the lease is valid.
            cluster.wait_for_lease().await;
            sandboxes.retain(|sandbox| cluster.keeps(sandbox));
        }
        for sandbox in sandboxes {
            self.recover(&sandbox).await?;
        }
        self.has_adopted.store(true, Ordering::Release);
        if let Some(cluster) = &self.cluster {
            self.follow_assignments(cluster);
        }
        Ok(())
    }

    /// Takes over a sandbox, or removes its remains from this host.
    async fn recover(&self, sandbox: &Sandbox) -> Result<()> {
        let (name, mut state) = (&sandbox.record.name, sandbox.turn_state.lock().await);
        if state.turn == TurnNo(0) {
            // Its creation was cut short before it was reported.
            tracing::info!(sandbox = %name, "removed an unfinished creation");
            return self.delete_sandbox(sandbox, &mut state).await;
        }
        state.previous = self.store.head(sandbox.id).await?.map(|(id, m, _)| (id, m));
        match self.adopt(sandbox, &mut state).await {
            Ok(true) => tracing::info!(sandbox = %name, turn = %state.turn, "adopted"),
            Ok(false) => self.remove_remains(sandbox, &mut state).await,
            Err(e) => {
                tracing::warn!(sandbox = %name, error = %e, "cannot adopt running sandbox, stopped it");
                self.remove_remains(sandbox, &mut state).await;
            }
        }
        Ok(())
    }

    /// Removes a sandbox's remains from this host. Only logs a failure, so that other sandboxes
    /// still run.
    async fn remove_remains(&self, sandbox: &Sandbox, state: &mut TurnState) {
        if let Err(e) = self.tear_down(sandbox, state).await {
            tracing::warn!(sandbox = %sandbox.record.name, error = %e, "cannot remove the remains of a sandbox");
        }
    }

    /// Takes over a sandbox if it runs here under the store's epoch. Returns whether it did so.
    async fn adopt(&self, sandbox: &Sandbox, state: &mut TurnState) -> Result<bool> {
        let Some(local) = sandbox.dir.load()? else {
            return Ok(false);
        };
        if local.epoch != state.epoch {
            // Another host took over, or a restore was cut short: this copy can never commit again.
            return Ok(false);
        }
        let name = runtime_name(sandbox.id)?;
        let created = match self.runtime.state(&name).await? {
            State::Running(created) => created,
            State::Paused(created) => {
                // A capture that was cut short left it frozen. Only a user's pause stays.
                if !local.paused {
                    self.runtime.resume(&name).await?;
                }
                created
            }
            State::Stopped => {
                // It died while no daemon ran.
                self.record_death(sandbox, &local);
                let _ = self.deaths.send(sandbox.id);
                return Ok(false);
            }
            _ => return Ok(false),
        };
        let paused = local.paused;
        if paused {
            // Init answers only while it runs.
            self.runtime.resume(&name).await?;
        }
        let observed = self.observe_sandbox(sandbox, &created)?;
        let mut running = self
            .connect_sandbox(name.clone(), created, observed, local)
            .await;
        if let Ok(running) = &mut running {
            self.take_over_jobs(sandbox, running, false).await?;
        }
        if paused {
            self.runtime.pause(&name).await?;
        }
        state.running = Some(running?);
        sandbox.publish(state, SandboxState::of_running(paused));
        Ok(true)
    }

    /// Ends and removes sandboxes that the store does not know.
    async fn remove_unknown_sandboxes(&self) -> Result<()> {
        let known: Vec<String> = self.all().iter().map(|s| s.id.to_string()).collect();
        for name in self.runtime.names()? {
            if !known.iter().any(|k| k == name.as_str()) {
                tracing::warn!(%name, "removing a sandbox that the store does not know");
                self.runtime.destroy(&name).await?;
            }
        }
        let dir = self.state.sandboxes();
        for entry in std::fs::read_dir(&dir).context(format!("reading {}", dir.display()))? {
            let entry = entry.context("reading the sandboxes' directory")?;
            if !known.iter().any(|k| entry.file_name() == k.as_str()) {
                self.trash.discard(&entry.path())?;
            }
        }
        Ok(())
    }
}
