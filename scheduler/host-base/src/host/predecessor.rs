//! A running instance that a restore is about to replace. `operations/restore/` sets it aside,
//! frozen, and ends it only once its successor runs. Otherwise it goes on as if nothing happened.
//! Its disk may outlive it: see `disks/replaced_disks.rs`.
//!
//! A daemon that starts in between finds no `local.json` for it, and removes it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use tidepool_fs::TreeIndex;
use tidepool_proto::TreeId;
use tidepool_scheduler_core::life_cycle::LifeEvent;

use crate::context::HostContext;
use crate::disks::replaced_disk::LastFiles;
use crate::disks::replaced_disks::Successor;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::served_disk::ServedDisk;
use crate::error::{Context, Result};
use crate::host::Host;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

pub struct Predecessor<'a> {
    host: &'a Host,
    sandbox: &'a Sandbox,
    running: RunningSandbox,
    /// Its directory while the successor has the sandbox's own.
    dir: SandboxDir,
    files: Option<LastFiles>,
}

fn find_last_tree(state: &TurnState) -> Option<TreeId> {
    state.previous.as_ref().map(|(_, manifest)| manifest.upper)
}

impl<'a> Predecessor<'a> {
    /// Freezes the running instance and frees its place. Returns `None` after ending one that
    /// could not go on anyway. `index` is a recent one of its files.
    pub async fn set_aside(
        host: &'a Host,
        sandbox: &'a Sandbox,
        state: &mut TurnState,
        index: Option<Arc<TreeIndex>>,
    ) -> Result<Option<Self>> {
        let files = find_last_tree(state).map(|tree| LastFiles {
            sandbox: sandbox.id,
            tree,
            index,
        });
        let mut is_frozen = false;
        if let Ok(running) = sandbox.running_here(state) {
            let _freezer = host.lock_freezer(&sandbox.dir.0).await?;
            is_frozen = running.instance.pause().await.is_ok();
        }
        let Some(running) = state.running.take_if(|_| is_frozen) else {
            if let Some(files) = files {
                state.running = None;
                let destroy = async {
                    let (_instance, name) =
                        (sandbox.lock_instance().await, sandbox.instance_name()?);
                    host.backends.destroy(&name).await
                };
                let replaced = &host.disks.replaced;
                (replaced.retire_instance(files, &sandbox.dir, None, destroy)).await?;
            }
            host.launcher.tear_down(sandbox, state).await?;
            return Ok(None);
        };
        let tag = hex::encode(rand::random::<[u8; 8]>());
        let this = Self {
            host,
            sandbox,
            running,
            dir: SandboxDir(sandbox.dir.0.with_extension(tag)),
            files,
        };
        sandbox.advance(state, LifeEvent::BeginStart);
        if let Err(e) = this.move_files(&sandbox.dir, &this.dir) {
            // A full disk may refuse the new name. Ending the instance frees space.
            tracing::warn!(error = %e, "cannot set a sandbox aside, ending it before its restore");
            this.end().await;
            host.launcher.tear_down(sandbox, state).await?;
            return Ok(None);
        }
        sandbox.use_second_name(!sandbox.has_second_name());
        Ok(Some(this))
    }

    fn move_files(&self, from: &SandboxDir, to: &SandboxDir) -> Result<()> {
        std::fs::rename(&from.0, &to.0).context(format!("moving {}", from.0.display()))?;
        self.running.instance.note_moved_dir(from, to)
    }

    /// Stops serving the instance, whose successor runs as `state` describes. The result ends the
    /// instance, and only logs a failure.
    pub fn give_way(self, state: &TurnState) -> BoxFuture<'static, ()> {
        let successor = find_last_tree(state).zip(ServedDisk::open(&self.sandbox.dir.0).ok());
        self.retire(successor.map(|(tree, served)| Successor { tree, served }))
    }

    /// Ends the instance and discards its disk. Only logs a failure.
    async fn end(mut self) {
        self.files = None;
        self.retire(None).await;
    }

    fn retire(self, successor: Option<Successor>) -> BoxFuture<'static, ()> {
        let (host, name) = (
            Arc::<HostContext>::clone(self.host),
            self.running.instance.name().clone(),
        );
        let Self { dir, files, .. } = self;
        Box::pin(async move {
            let (disks, destroy) = (&host.disks, host.backends.destroy(&name));
            let ended = match files {
                Some(files) => {
                    (disks
                        .replaced
                        .retire_instance(files, &dir, successor, destroy))
                    .await
                }
                None => {
                    let mounts = dir.hold_mounts();
                    (destroy.await).and_then(|()| dir.discard_held(&disks.trash, mounts))
                }
            };
            if let Err(e) = ended {
                tracing::warn!(%name, error = %e, "cannot remove a sandbox that was replaced");
            }
        })
    }

    /// Lets the instance go on, under the epoch that the failed restore has taken.
    pub async fn put_back(mut self, state: &mut TurnState) -> Result<()> {
        let (host, sandbox) = (self.host, self.sandbox);
        let local = &mut self.running.local;
        (local.epoch, local.assignment) = (state.epoch, sandbox.assignment());
        let (is_second, paused) = (local.has_second_name, local.paused);
        if let Some(egress) = &self.running.egress {
            egress.epoch.store(state.epoch.0, Ordering::Release);
        }
        let put_back = async {
            host.launcher.tear_down(sandbox, state).await?;
            self.move_files(&self.dir, &sandbox.dir)?;
            sandbox.use_second_name(is_second);
            sandbox.dir.save(&self.running.local)?;
            if !paused {
                let _freezer = host.lock_freezer(&sandbox.dir.0).await?;
                self.running.instance.resume().await?;
            }
            Ok(())
        };
        if let Err(e) = put_back.await {
            self.end().await;
            return Err(e);
        }
        state.running = Some(self.running);
        // The restore may have committed a turn before it failed.
        state.forget_observations();
        sandbox.advance(state, LifeEvent::Adopted { paused });
        Ok(())
    }
}
