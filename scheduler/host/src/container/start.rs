//! Starts, restores and adopts containers, for the back end in `mod.rs`.
//!
//! Each way has the same steps: get a container, register it with the inspector, and hand it over.

use std::sync::Arc;

use serde::Deserialize;
use tidepool_basics::tasks;
use tidepool_inspector::Target;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::Baseline;
use tidepool_proto::manifest::Compat;
use tidepool_proto::teams::strip_team;
use tidepool_runtime::{
    Created, FirstFiles, InitClient, Layers, State, update_git_config, update_library,
};

use crate::backend::{Adoption, Launch, Started, offer_files_only};
use crate::container::capturer::ContainerCapturer;
use crate::container::early_changes::EarlyChanges;
use crate::container::host::ContainerHost;
use crate::container::instance::Container;
use crate::container::large_files::watch_large_files;
use crate::container::layers::prepare_layers;
use crate::container::memory::shared_images::StagedImages;
use crate::container::observe::take_file_effects;
use crate::container::observed::{ObservedContainer, Registration};
use crate::container::staging::{StagedCheckpoint, StagedFiles};
use crate::error::{Context, HostError, Result};
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

pub(super) struct Starter<'a> {
    host: &'a Arc<ContainerHost>,
    launch: &'a Launch<'a>,
    /// Set for a member of a group.
    service: Option<&'a str>,
}

impl<'a> Starter<'a> {
    pub(super) fn new(host: &'a Arc<ContainerHost>, launch: &'a Launch<'a>) -> Self {
        Self {
            host,
            launch,
            service: None,
        }
    }

    pub(super) fn for_service(self, service: &'a str) -> Self {
        Self {
            service: Some(service),
            ..self
        }
    }

    pub(super) async fn start_fresh(&self, report: &Reporter) -> Result<Started> {
        let mut running = self.start_init(report).await?;
        running.large_files = watch_large_files(self.host, running.dir.upper(), None).await;
        self.reserve_inodes().await?;
        self.host.expect_more(self.launch);
        self.hand_over(running)
    }

    pub(super) async fn start_staged(
        &self,
        staged: &StagedCheckpoint,
        report: &Reporter,
    ) -> Result<Started> {
        let running = self.begin_staged(staged, report).await?;
        (self.finish_staged(running, &staged.files, staged.images.is_some())).await
    }

    /// Does the slow part of a start, which does not depend on the name of a fork.
    pub(super) async fn begin_staged(
        &self,
        staged: &StagedCheckpoint,
        report: &Reporter,
    ) -> Result<ObservedContainer> {
        let launch = self.launch;
        staged.files.move_to(launch.dir)?;
        let restored = Some(staged.files.index.clone());
        let large_files = watch_large_files(self.host, launch.dir.upper(), restored).await;
        let mut running = match staged.images.as_ref().zip(staged.dumped_on.as_ref()) {
            Some((images, dumped_on)) => {
                let restored = self.restore_processes(images, dumped_on, report);
                restored.await.map_err(offer_files_only)?
            }
            None => self.start_init(report).await?,
        };
        if staged.is_new {
            self.write_first_files().await?;
        }
        running.large_files = large_files;
        Ok(running)
    }

    pub(super) async fn finish_staged(
        &self,
        mut running: ObservedContainer,
        files: &StagedFiles,
        has_processes: bool,
    ) -> Result<Started> {
        let (runtime, launch) = (&self.host.runtime, self.launch);
        let warnings = runtime.read_restore_warnings(&launch.name);
        let lost = warnings
            .lost_identities
            .or_else(|| files.lost_numbers.clone());
        running.committed_index = Some(files.index.clone());
        running.index = Some(files.index.clone());
        let (fork, name, pid) = (launch.sandbox, &launch.name, running.init_pid as i32);
        if launch.is_new_fork
            && let Err(e) = runtime.renew_identity(name, pid, strip_team(fork)).await
        {
            tracing::warn!(%fork, error = %e, "a fork keeps its parent's identity");
        }
        self.reserve_inodes().await?;
        // The first reading names every file. The disk itself tells which have changed so far.
        take_file_effects(self.host, &running).await?;
        let stamps = files.stamps.clone();
        running.early_changes = Some(EarlyChanges::search(&launch.dir.disk(), stamps));
        Ok(Started {
            identity_lost: lost.filter(|_| has_processes),
            programs_at_risk: warnings.programs_at_risk,
            ..self.hand_over(running)?
        })
    }

    pub(super) async fn adopt(&self, paused: bool) -> Result<Adoption> {
        let (runtime, name) = (&self.host.runtime, &self.launch.name);
        let disk = self.host.watched_disks.add(name, self.launch.dir)?;
        if disk.is_some_and(|disk| disk.find_failure().is_some()) {
            return Ok(Adoption::Dead);
        }
        let created = match runtime.state(name).await? {
            State::Running(created) => created,
            State::Paused(created) => {
                // A capture that was cut short left it frozen. Only a user's pause stays.
                if !paused {
                    runtime.resume(name).await?;
                }
                created
            }
            State::Stopped => return Ok(Adoption::Dead),
            State::Created(_) | State::Absent => return Ok(Adoption::Absent),
        };
        if paused {
            // The last daemon may have died before the freeze, or during a dump.
            runtime.pause(name).await?;
            runtime.undo_interrupted_dump(name).await?;
        }
        let mut running = self.observe_container(&created)?;
        running.large_files = watch_large_files(self.host, running.dir.upper(), None).await;
        // Without that note, its checkpoints keep a process image.
        let pristine = self.launch.pristine;
        running.pristine = pristine.and_then(|note| MemoryFiles::deserialize(note).ok());
        self.update_released_files().await;
        self.hand_over(running).map(Adoption::Alive)
    }

    /// Starts a container with init as its only process, on the files in its upper.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) async fn start_init(&self, report: &Reporter) -> Result<ObservedContainer> {
        report.progress("starting", 0, None);
        let (runtime, launch) = (&self.host.runtime, self.launch);
        let (name, key, sandbox) = (&launch.name, &launch.init_key, launch.sandbox);
        let created = match self.host.take_spare(launch).await? {
            Some(created) => created,
            None => {
                let (layers, _image) = self.prepare_layers(report).await?;
                runtime.create(name, launch.spec, &layers, key).await?
            }
        };
        // The kernel mounts a new `/proc` in a nested namespace only if nothing covers the old one.
        if launch.wants_boot_id
            && !launch.spec.nested_namespaces
            && let Err(e) = runtime.mount_boot_id(name, &created).await
        {
            tracing::warn!(%sandbox, error = %e, "a sandbox has the boot id of its host");
        }
        let mut running = self.observe_container(&created)?;
        runtime.start(name).await?;
        self.update_released_files().await;
        runtime.connect(name, key).await?;
        let pid = running.init_pid;
        running.pristine = Some(tasks::spawn_blocking(move || MemoryFiles::read(pid)).await?);
        Ok(running)
    }

    /// Restores the processes of a checkpoint on files that are in place, and leaves them frozen.
    pub(super) async fn restore_processes(
        &self,
        images: &StagedImages,
        dumped_on: &Compat,
        report: &Reporter,
    ) -> Result<ObservedContainer> {
        report.progress("restoring processes", 0, None);
        let (host, launch) = (self.host, self.launch);
        let (name, spec) = (&launch.name, launch.spec);
        let (layers, _image) = self.prepare_layers(report).await?;
        let lazy = images.lazy.as_ref();
        let lazy = lazy.map(|lazy| host.describe_lazy_restore(lazy, spec, launch.is_new_fork));
        let created = host
            .runtime
            .restore_frozen(name, spec, &layers, &images.dir.path(), lazy)
            .await;
        images.dir.probe()?;
        let created =
            created.map_err(|e| explain_differences(e.into(), dumped_on, &host.compat))?;
        if let Some(lazy) = &images.lazy {
            host.memory
                .page_servers
                .add(name.clone(), lazy.packs.clone());
        }
        let running = self.observe_container(&created)?;
        self.update_released_files().await;
        Ok(running)
    }

    async fn prepare_layers(&self, report: &Reporter) -> Result<(Layers, ImageInUse)> {
        let (launch, dir) = (self.launch, self.launch.dir);
        let (mut layers, image) =
            prepare_layers(self.host, dir, launch.image, launch.spec, report).await?;
        if let Some(service) = self.service {
            layers.merged = dir.roots();
            for path in [&mut layers.upper, &mut layers.work, &mut layers.merged] {
                path.push(service);
                std::fs::create_dir_all(&*path).context(format!("making {}", path.display()))?;
            }
        }
        Ok((layers, image))
    }

    /// Registers a container with the inspector. For a member of a group, the inspector watches
    /// the files of all members.
    pub(super) fn observe_container(&self, created: &Created) -> Result<ObservedContainer> {
        let (inspector, launch) = (self.host.inspector.clone(), self.launch);
        let slot = inspector.register(&Target {
            pid_ns_inode: created.pid_ns_inode,
            upper_dir: launch.dir.upper(),
        });
        let slot = slot.map_err(|e| HostError::caused_by(e).context("observing the sandbox"))?;
        inspector.note_init(slot, created.init_pid as u32);
        Ok(ObservedContainer {
            id: launch.id,
            name: launch.name.clone(),
            init_pid: created.init_pid as u32,
            dir: launch.dir.clone(),
            disk: match self.service {
                Some(_) => None,
                None => self.host.watched_disks.add(&launch.name, launch.dir)?,
            },
            early_changes: None,
            image: launch.image,
            pristine: None,
            observed: Registration { inspector, slot },
            index: None,
            committed_index: None,
            ignored: None,
            large_files: None,
            baseline: Baseline::default(),
            mark: Default::default(),
            watched_dump: None,
            pages: Arc::default(),
        })
    }

    /// The runtime writes these by itself only into an empty upper.
    async fn write_first_files(&self) -> Result<()> {
        let (resources, launch) = (self.host.runtime.resources(), self.launch);
        let files = FirstFiles::new(&launch.spec.hostname, launch.spec.network);
        let written = resources.edit_files(&launch.name, move |root, _| files.write(root, true));
        Ok(written.await??)
    }

    /// Updates the files that an earlier release has written into the sandbox.
    async fn update_released_files(&self) {
        let (runtime, launch) = (&self.host.runtime, self.launch);
        let updated = runtime.resources().edit_files(&launch.name, |root, _| {
            update_git_config(root).and(update_library(root))
        });
        if let failed @ (Err(_) | Ok(Err(_))) = updated.await {
            tracing::warn!(sandbox = %launch.sandbox, ?failed, "cannot update files in /etc");
        }
    }

    /// Comes after all writes of the host, and before the programs of a new container run.
    pub(super) async fn reserve_inodes(&self) -> Result<()> {
        let disk = self.launch.dir.disk();
        tasks::spawn_blocking(move || disk.reserve_inodes()).await?
    }

    pub(super) fn build_init_client(&self) -> Result<InitClient> {
        let (runtime, launch) = (&self.host.runtime, self.launch);
        Ok(runtime.build_init_client(&launch.name, &launch.init_key)?)
    }

    pub(super) fn build_instance(&self, running: &ObservedContainer) -> Container {
        let (runtime, launch) = (&self.host.runtime, self.launch);
        let due_memory_limit = runtime.resources().read_due_memory_limit(&launch.name);
        Container {
            due_memory_limit: due_memory_limit.into(),
            runtime: runtime.clone(),
            name: launch.name.clone(),
            init_pid: running.init_pid,
            dir: launch.dir.clone(),
            root: match self.service {
                Some(service) => launch.dir.roots().join(service),
                None => launch.dir.merged(),
            },
        }
    }

    fn hand_over(&self, running: ObservedContainer) -> Result<Started> {
        let pristine = running.pristine.as_ref().map(serde_json::to_value);
        Ok(Started {
            init: self.build_init_client()?,
            pristine: pristine.transpose().map_err(HostError::caused_by)?,
            identity_lost: None,
            programs_at_risk: None,
            instance: Arc::new(self.build_instance(&running)),
            capturer: Box::new(ContainerCapturer::new(self.host.clone(), running)),
        })
    }
}

/// Adds to the error of a process restore how this host differs from that of the dump.
fn explain_differences(e: HostError, from: &Compat, here: &Compat) -> HostError {
    let other_cpu = here.cpu_flags != from.cpu_flags;
    if (&here.kernel, &here.criu) == (&from.kernel, &from.criu) && !other_cpu {
        return e;
    }
    e.context(format!(
        "they were dumped on kernel {} with CRIU {}, this host has kernel {} with CRIU {}{}",
        from.kernel,
        from.criu,
        here.kernel,
        here.criu,
        if other_cpu { " and another CPU" } else { "" }
    ))
}
