//! The steps that keep the pause of a move short. `assignments.rs` drives the old host's side, and
//! the API calls [`Host::prefetch_sandbox`] on the new host.
//!
//! While a sandbox still works on its old host, the new one fetches the files of its newest
//! checkpoint. The latest changes and the processes follow while the old copy ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::hosts::Assignment;
use tidepool_proto::{ErrorKind, SandboxId};

use crate::cluster::Cluster;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::hooks::Hook;
use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState};

/// How long the old host waits for the new host to fetch the files.
const FETCH_TIME: Duration = Duration::from_secs(5 * 60);
/// How long the new host may take to answer. It finds its assignment also by itself.
const WAKE_TIME: Duration = Duration::from_secs(2);
/// How long the new host keeps process images, which take memory, if the sandbox does not come.
const KEEP_IMAGES_TIME: Duration = Duration::from_secs(20);
/// The same for files. A command may still run on the old host.
const KEEP_FILES_TIME: Duration = Duration::from_secs(10 * 60);

/// A request to fetch the newest checkpoint of a sandbox that will come.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PrefetchSandbox {
    /// Also fetches the process images. Set once the old host has taken its last checkpoint.
    with_processes: bool,
}

/// Waits until no interactive command runs and no agent reads an answer. The boundary holds later
/// answers back. Returns `None` if an evacuation cannot wait that long.
pub(crate) async fn wait_for_moment_to_leave(
    cluster: &Cluster,
    sandbox: &Sandbox,
) -> Option<Boundary> {
    let calm = async {
        sandbox.wait_for_interactive_commands().await;
        let boundary = sandbox.order.add_boundary();
        boundary.begin_capture().await;
        boundary
    };
    tokio::select! {
        biased;
        boundary = calm => Some(boundary),
        () = cluster.wait_for_last_call() => None,
    }
}

impl Host {
    /// Checkpoints a sandbox that moves. If commands run, it stays frozen afterwards: the new host
    /// would repeat their further effects on the outside.
    pub(crate) async fn take_last_checkpoint(
        self: &Arc<Self>,
        sandbox: &Sandbox,
        state: &mut TurnState,
    ) -> Result<()> {
        let running = sandbox.running_here(state)?;
        if running.local.paused || running.jobs.is_empty() {
            return self.take_checkpoint(sandbox, state).await.map(drop);
        }
        sandbox
            .run_hook(&running.init, Hook::BeforeCheckpoint)
            .await;
        let name = running.name.clone();
        let freezer = self.lock_freezer().await?;
        self.runtime.pause(&name).await?;
        drop(freezer);
        sandbox.set_state(SandboxState::Paused);
        let taken = self.take_checkpoint(sandbox, state).await;
        if taken.is_err() {
            let _freezer = self.lock_freezer().await?;
            self.runtime.resume(&name).await?;
            sandbox.set_state(SandboxState::Running);
        }
        taken.map(drop)
    }

    /// Lets the new holder of a sandbox fetch its files, and once it stands still its processes.
    ///
    /// # Errors
    /// The new holder cannot run the sandbox, or does not answer.
    pub(crate) async fn prepare_new_holder(
        &self,
        cluster: &Cluster,
        id: SandboxId,
        assignment: &Assignment,
        with_processes: bool,
    ) -> Result<()> {
        let Some(addr) = self.find_new_holder(assignment).await? else {
            return Ok(());
        };
        let path = format!("/v1/sandboxes/{id}/prefetch");
        let request = PrefetchSandbox { with_processes };
        let fetched = cluster.peers.post::<()>(addr, &path, &request);
        tokio::select! {
            fetched = tokio::time::timeout(FETCH_TIME, fetched) => fetched.unwrap_or_else(|_| {
                let text = "the new host did not fetch the files in time";
                Err(HostError::new(ErrorKind::Unavailable, text))
            }),
            // This machine will be taken away: move now. The restore fetches what is missing.
            () = cluster.wait_for_last_call() => Ok(()),
        }
    }

    /// Tells the new holder of a sandbox that it may start its copy.
    pub(crate) async fn wake_new_holder(
        &self,
        cluster: &Cluster,
        id: SandboxId,
        assignment: &Assignment,
    ) {
        if let Ok(Some(addr)) = self.find_new_holder(assignment).await {
            // A host that is asked for its sandbox looks for new assignments.
            let path = format!("/v1/sandboxes/{id}");
            let asked = cluster.peers.get::<SandboxInfo>(addr, &path);
            let _ = tokio::time::timeout(WAKE_TIME, asked).await;
        }
    }

    async fn find_new_holder(&self, assignment: &Assignment) -> Result<Option<SocketAddr>> {
        let hosts = self.store.client.hosts().await?;
        let holder = hosts.iter().find(|host| host.id == assignment.holder);
        Ok(holder.and_then(|host| host.addr.parse().ok()))
    }

    /// Fetches the newest checkpoint of a sandbox that is about to move here.
    pub(crate) async fn prefetch_sandbox(
        &self,
        which: &str,
        request: &PrefetchSandbox,
    ) -> Result<()> {
        let sandbox = self.find_in_store(which).await?;
        // A sandbox that stands still skips the queue. Others queue before locking `staged_ahead`,
        // because a start may need that lock.
        let _permit = match request.with_processes {
            false => Some(self.require_cluster()?.prefetches.acquire().await),
            true => None,
        };
        let mut ahead = sandbox.staged_ahead.lock().await;
        if sandbox.info().state != SandboxState::Dead {
            // The sandbox already runs here.
            return Ok(());
        }
        let (_, mut manifest) = self.newest_checkpoint(&sandbox).await?;
        self.check_fit(&manifest)?;
        if !request.with_processes {
            // Process images take memory, and would be outdated by the time of the move.
            manifest.processes = None;
        }
        let report = Reporter::new(|_| {});
        let staged = self.stage(sandbox.id, &manifest, ahead.take(), &report);
        let staged = ahead.insert(staged.await?);
        let dir = staged.files.path().to_owned();
        drop(ahead);
        tokio::spawn(async move {
            tokio::time::sleep(KEEP_IMAGES_TIME).await;
            if let Some(staged) = &mut *sandbox.staged_ahead.lock().await {
                staged.images = None;
            }
            tokio::time::sleep(KEEP_FILES_TIME).await;
            let mut ahead = sandbox.staged_ahead.lock().await;
            // Keep files that a later prefetch has staged.
            ahead.take_if(|staged| staged.files.path() == dir);
        });
        Ok(())
    }
}
