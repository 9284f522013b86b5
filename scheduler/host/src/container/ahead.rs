//! A container or a group whose start has stopped halfway: it is restored and frozen, and lacks
//! only its identity. See `docs/design/102-ready-instances.md`.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::manifest::Manifest;
use tidepool_runtime::SandboxName;

use crate::backend::{Backend, Launch, RestoredAhead, Staged, Started};
use crate::container::ContainerBackend;
use crate::container::group::images::GroupImages;
use crate::container::group::start::GroupStarter;
use crate::container::host::ContainerHost;
use crate::container::memory::staged_images::FILL_AFTER;
use crate::container::observed::ObservedContainer;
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
    group_images: Option<GroupImages>,
    /// The containers, until the start takes them.
    members: Mutex<Vec<ObservedContainer>>,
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
        let members = match GroupStarter::new(host, launch) {
            Some(group) => Box::pin(group.begin_staged(&staged, report)).await?,
            None => vec![
                Starter::new(host, launch)
                    .begin_staged(&staged, report)
                    .await?,
            ],
        };
        if manifest.processes.is_none() {
            host.runtime.pause(&launch.name).await?;
        }
        let mut processes = Vec::new();
        for ObservedContainer { name, .. } in &members {
            processes.push((name.clone(), host.runtime.list_frozen_processes(name)?));
        }
        Ok(Self {
            host: host.clone(),
            id: launch.id,
            name: launch.name.clone(),
            dir: launch.dir.clone(),
            files: staged.files,
            has_processes: manifest.processes.is_some(),
            group_images: staged.group.map(|group| group.images),
            members: members.into(),
            processes,
            _images: images,
        })
    }

    fn move_members(&self, members: &mut [ObservedContainer], to: &SandboxDir) -> Result<()> {
        let (from, resources) = (&self.dir.0, self.host.runtime.resources());
        std::fs::rename(from, &to.0).context(format!("moving {}", from.display()))?;
        for member in members {
            resources.note_moved_layers(&member.name, from, &to.0)?;
            member.dir = to.clone();
        }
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
        self.members.lock().clear();
        backend.release(&self.name).await;
        self.host.runtime.destroy(&self.name).await?;
        self.dir.discard_held(&self.host.disks.trash, mounts)?;
        backend.stage(self.id, manifest, report).await
    }

    #[tracing::instrument(name = "claim", level = "debug", skip_all)]
    async fn start(&self, launch: &Launch<'_>, _report: &Reporter) -> Result<Started> {
        let (host, mut members) = (&self.host, std::mem::take(&mut *self.members.lock()));
        if launch.name != self.name || members.is_empty() {
            let text = format!("instance {} cannot start as {}", self.name, launch.name);
            return Err(HostError::failed(text));
        }
        if launch.dir.0 != self.dir.0 {
            self.move_members(&mut members, launch.dir)?;
        }
        (host.disks.computed.recent).note(launch.id, self.files.index.clone());
        if !self.has_processes {
            host.runtime.resume(&self.name).await?;
        } else if !launch.is_new_fork {
            for (name, _) in &self.processes {
                host.runtime.fill_memory_after(name, FILL_AFTER).await?;
            }
        }
        if let Some(group) = GroupStarter::new(host, launch) {
            let images = self.group_images.clone();
            return Box::pin(group.finish_staged(members, &self.files, images)).await;
        }
        let (starter, running) = (Starter::new(host, launch), members.remove(0));
        (starter.finish_staged(running, &self.files, self.has_processes)).await
    }
}
