//! A sandbox whose start has stopped halfway: its members are restored and frozen, and lack only
//! their identity. See `docs/design/102-ready-instances.md`.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::manifest::Manifest;
use tidepool_runtime::SandboxName;

use crate::backend::{Backend, Launch, RestoredAhead, Staged, Started};
use crate::container::ContainerBackend;
use crate::container::host::ContainerHost;
use crate::container::memory::staged_images::FILL_AFTER;
use crate::container::observed::ObservedSandbox;
use crate::container::staging::StagedFiles;
use crate::container::start::Starter;
use crate::disks::failures::probe_disk;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::served_disk::ServedDisk;
use crate::error::{Context, HostError, Result};
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

pub(super) struct ContainerAhead {
    host: Arc<ContainerHost>,
    id: SandboxId,
    name: SandboxName,
    dir: SandboxDir,
    files: StagedFiles,
    has_processes: bool,
    /// The containers, until the start takes them.
    observed: Mutex<Option<ObservedSandbox>>,
    /// The pids of each container right after its restore.
    processes: Vec<(SandboxName, Vec<i32>)>,
    /// No sandbox keeps these images from their eviction yet.
    _images: Vec<ImageInUse>,
}

impl ContainerAhead {
    pub(super) async fn restore(
        host: &Arc<ContainerHost>,
        manifest: &Manifest,
        launch: &Launch<'_>,
    ) -> Result<Self> {
        let (report, own, mut images) = (&Reporter::silent(), [launch.image], Vec::new());
        for image in (launch.spec.group.as_ref()).map_or(&own[..], |plan| &plan.images) {
            images.push(host.images.local.open(*image, report).await?);
        }
        // Under the sandbox's id, staging would replace the index of the instance that runs.
        let staged = host.stage(SandboxId(rand::random()), manifest, None, report);
        let staged = staged.await?;
        // Like a fork, the instance gets no pages unasked while it waits.
        let launch = &Launch {
            name: launch.name.clone(),
            is_new_fork: true,
            ..*launch
        };
        let starter = Starter::new(host, launch);
        let observed = Box::pin(starter.begin_staged(&staged, report)).await?;
        if manifest.processes.is_none() {
            host.runtime.pause(&launch.name).await?;
        }
        let mut processes = Vec::new();
        for member in &observed.members {
            let name = &member.name;
            processes.push((name.clone(), host.runtime.list_frozen_processes(name)?));
        }
        Ok(Self {
            host: host.clone(),
            id: launch.id,
            name: launch.name.clone(),
            dir: launch.dir.clone(),
            files: staged.files,
            has_processes: manifest.processes.is_some(),
            observed: Some(observed).into(),
            processes,
            _images: images,
        })
    }

    fn move_members(&self, observed: &mut ObservedSandbox, to: &SandboxDir) -> Result<()> {
        let (from, resources) = (&self.dir.0, self.host.runtime.resources());
        std::fs::rename(from, &to.0).context(format!("moving {}", from.display()))?;
        for member in &observed.members {
            resources.note_moved_layers(&member.name, from, &to.0)?;
        }
        observed.files.dir = to.clone();
        Ok(())
    }

    fn open_served(&self) -> Result<Option<ServedDisk>> {
        ServedDisk::open(&self.dir.0).context("opening a served disk")
    }
}

impl RestoredAhead for ContainerAhead {
    fn probe(&self) -> Result<()> {
        let servers = &self.host.memory.page_servers;
        for (name, pids) in &self.processes {
            if self.host.runtime.list_frozen_processes(name)? != *pids {
                return Err(HostError::failed("one of its processes was killed"));
            }
            let has_lost = servers.find_claim(name).is_some_and(|own| own.has_lost());
            if has_lost || servers.find_failure(name).is_some() {
                return Err(HostError::failed("its memory cannot be supplied"));
            }
        }
        probe_disk(&self.dir.0, "a ready instance")
    }
}

#[async_trait]
impl Staged for ContainerAhead {
    fn fetched_bytes(&self) -> u64 {
        0
    }

    fn has_all_files(&self) -> Result<bool> {
        (self.open_served()?).map_or(Ok(true), |disk| disk.has_all_contents())
    }

    async fn fetch_all_files(&mut self) -> Result<()> {
        let disk = self.open_served()?;
        self.host.fetch_all_contents(disk).await.map(drop)
    }

    fn has_processes(&self) -> bool {
        self.has_processes
    }

    /// The process images are gone since the restore.
    fn drop_processes(&mut self) {}

    async fn restage(
        self: Box<Self>,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        let (backend, mounts) = (ContainerBackend(self.host.clone()), self.dir.hold_mounts());
        *self.observed.lock() = None;
        backend.release(&self.name).await;
        self.host.runtime.destroy(&self.name).await?;
        self.dir.discard_held(&self.host.disks.trash, mounts)?;
        backend.stage(self.id, manifest, report).await
    }

    #[tracing::instrument(name = "claim", level = "debug", skip_all)]
    async fn start(&self, launch: &Launch<'_>, _report: &Reporter) -> Result<Started> {
        let host = &self.host;
        let observed = self.observed.lock().take();
        let Some(mut observed) = observed.filter(|_| launch.name == self.name) else {
            let text = format!("instance {} cannot start as {}", self.name, launch.name);
            return Err(HostError::failed(text));
        };
        if launch.dir.0 != self.dir.0 {
            self.move_members(&mut observed, launch.dir)?;
        }
        (host.disks.computed.recent).note(launch.id, self.files.index.clone());
        if !self.has_processes {
            host.runtime.resume(&self.name).await?;
        } else if !launch.is_new_fork {
            for (name, _) in &self.processes {
                host.runtime.fill_memory_after(name, FILL_AFTER).await?;
            }
        }
        let starter = Starter::new(host, launch);
        (starter.finish_staged(observed, &self.files, self.has_processes)).await
    }
}
