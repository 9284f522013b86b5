//! Starts or restores the container of one member, and registers it with the inspector.

use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_inspector::Target;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_proto::manifest::Compat;
use tidepool_proto::teams::strip_team;
use tidepool_runtime::{
    Created, FirstFiles, LargeMemory, Layers, update_git_config, update_library,
};

use super::ObservedMember;
use crate::backend::Launch;
use crate::container::group::members::PlannedMember;
use crate::container::host::ContainerHost;
use crate::container::layers::prepare_layers;
use crate::container::memory::eager_packs::EagerPacks;
use crate::container::memory::shared_images::StagedImages;
use crate::error::{HostError, Result};
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

pub(crate) struct MemberStarter<'a> {
    pub(crate) host: &'a Arc<ContainerHost>,
    /// That of the whole sandbox.
    pub(crate) launch: &'a Launch<'a>,
    pub(crate) member: PlannedMember,
}

impl MemberStarter<'_> {
    /// Starts a container with init as its only process, on the files in its upper.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn start_init(&self, report: &Reporter) -> Result<ObservedMember> {
        report.progress("starting", 0, None);
        let runtime = &self.host.runtime;
        let PlannedMember {
            name,
            spec,
            init_key,
            ..
        } = &self.member;
        let created = match self.host.take_spare(self.launch).await? {
            Some(created) => created,
            None => {
                let (layers, image) = self.prepare_layers(report).await?;
                let created = runtime.create(name, spec, &layers, init_key).await;
                image.check_start(created.map_err(Into::into))?
            }
        };
        // The kernel mounts a new `/proc` in a nested namespace only if nothing covers the old one.
        if self.launch.wants_boot_id
            && !spec.nested_namespaces
            && let Err(error) = runtime.mount_boot_id(name, &created).await
        {
            let sandbox = self.launch.sandbox;
            tracing::warn!(%sandbox, %error, "a sandbox has the boot id of its host");
        }
        let mut observed = self.observe(&created)?;
        runtime.start(name).await?;
        self.update_released_files().await;
        runtime.connect(name, init_key).await?;
        if observed.service.is_none() {
            let pid = observed.init_pid;
            observed.pristine = Some(tasks::spawn_blocking(move || MemoryFiles::read(pid)).await?);
        }
        Ok(observed)
    }

    /// Restores processes on files that are in place, and leaves them frozen.
    pub(crate) async fn restore_processes(
        &self,
        images: &StagedImages,
        dumped_on: &Compat,
        report: &Reporter,
    ) -> Result<ObservedMember> {
        report.progress("restoring processes", 0, None);
        let host = self.host;
        let PlannedMember { name, spec, .. } = &self.member;
        let (layers, image) = self.prepare_layers(report).await?;
        let lazy = images.lazy.as_ref();
        let lazy = lazy.map(|lazy| host.describe_lazy_restore(lazy, spec, self.launch.is_new_fork));
        let packs = EagerPacks::default();
        let eager = (images.eager.clone()).map(|eager| packs.describe_restore(eager, &host.store));
        let memory = (lazy.map(LargeMemory::Lazy)).or(eager.map(LargeMemory::Eager));
        let dir = images.dir.path();
        let created = (host.runtime).restore_frozen(name, spec, &layers, &dir, memory);
        let created = created.await;
        packs.check()?;
        images.dir.probe()?;
        let created = created.map_err(|e| explain_differences(e.into(), dumped_on, &host.compat));
        let created = image.check_start(created)?;
        if let Some(lazy) = &images.lazy {
            (host.memory.page_servers).add(name.clone(), lazy.packs.clone());
        }
        let observed = self.observe(&created)?;
        self.update_released_files().await;
        Ok(observed)
    }

    async fn prepare_layers(&self, report: &Reporter) -> Result<(Layers, ImageInUse)> {
        let PlannedMember {
            image,
            spec,
            service,
            ..
        } = &self.member;
        let place = (self.launch.dir, service.as_deref());
        prepare_layers(self.host, place, *image, spec, report).await
    }

    /// The inspector reports the member's changes of all files of the sandbox.
    pub(crate) fn observe(&self, created: &Created) -> Result<ObservedMember> {
        let inspector = &self.host.inspector;
        let slot = inspector.register(&Target {
            pid_ns_inode: created.pid_ns_inode,
            upper_dir: self.launch.dir.upper(),
        });
        let slot = slot.map_err(|e| HostError::caused_by(e).context("observing the sandbox"))?;
        inspector.note_init(slot, created.init_pid as u32);
        Ok(ObservedMember {
            host: self.host.clone(),
            name: self.member.name.clone(),
            service: self.member.service.clone(),
            init_pid: created.init_pid as u32,
            image: self.member.image,
            slot,
            pristine: None,
            baseline: Default::default(),
            mark: Default::default(),
            watched_dump: None,
            pages: Arc::default(),
            held_little: false.into(),
        })
    }

    /// The runtime writes these by itself only into an empty upper, and volumes lie in the upper.
    pub(crate) async fn write_first_files(&self) -> Result<()> {
        let PlannedMember { name, spec, .. } = &self.member;
        if spec.bound_dirs.is_empty() {
            return Ok(());
        }
        let files = FirstFiles::new(&spec.hostname, spec);
        let hosts = spec.member.as_ref().map(|setup| setup.hosts.clone());
        let written = self
            .host
            .runtime
            .resources()
            .edit_files(name, move |root, _| {
                files.write(root, true)?;
                hosts.map_or(Ok(()), |hosts| files.replace_names(root, &hosts))
            });
        Ok(written.await??)
    }

    /// Updates the files that an earlier release has written into the container.
    pub(crate) async fn update_released_files(&self) {
        let resources = self.host.runtime.resources();
        let updated = resources.edit_files(&self.member.name, |root, _| {
            update_git_config(root).and(update_library(root))
        });
        if let failed @ (Err(_) | Ok(Err(_))) = updated.await {
            tracing::warn!(sandbox = %self.launch.sandbox, ?failed, "cannot update files in /etc");
        }
    }

    /// A service keeps its host name, by which the others know it.
    pub(crate) async fn renew_identity(&self, init_pid: u32) {
        let fork = self.launch.sandbox;
        let hostname = match self.member.service {
            Some(_) => &self.member.spec.hostname,
            None => strip_team(fork),
        };
        let renewed =
            (self.host.runtime).renew_identity(&self.member.name, init_pid as i32, hostname);
        if let Err(error) = renewed.await {
            tracing::warn!(%fork, %error, "a fork keeps its parent's identity");
        }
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
