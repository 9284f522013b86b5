//! The back end of containers. In this crate, only it knows runc, CRIU, the inspector, a sandbox's
//! `/proc` and its upper directory. `daemon/startup.rs` makes it a [`Backend`].
//!
//! | files | responsibility |
//! |---|---|
//! | [`start`], [`staging`], [`layers`] | from an image or a checkpoint to containers |
//! | [`spares`], [`spare_list`] | containers that are made ahead |
//! | [`ahead`] | checkpoints that are restored ahead |
//! | [`instance`] | requests to a running sandbox |
//! | [`capturer`]: [`observed`], [`capture`], [`frozen`], [`untouched`] | its turns |
//! | [`member`] | one of its containers |
//! | [`files`], [`watched_disks`] | the disk that its members share |
//! | [`layout`], [`group`] | the paths and process images of one member, or of several |
//! | [`builds`] | the short-lived containers of builds |
//! | [`memory`] | process images and their pages |
//! | [`host`], [`setup`], [`compat`], [`maintenance`], [`check`] | the parts that all share |
//! | [`apparmor`] | keeps the machine's profiles out of containers |

mod ahead;
pub mod apparmor;
mod builds;
mod capture;
mod capturer;
pub mod check;
pub mod compat;
mod files;
mod frozen;
mod group;
pub mod host;
mod instance;
mod layers;
mod layout;
mod maintenance;
mod member;
pub mod memory;
mod observed;
pub mod setup;
mod shown_files;
mod spare_list;
mod spares;
mod staging;
mod start;
mod untouched;
mod watched_disks;

use std::sync::Arc;

use async_trait::async_trait;
use tidepool_builder::Executor;
use tidepool_proto::api::{BuildEvent, HostStatus};
use tidepool_proto::hosts::HostProfile;
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::{SandboxName, SandboxSpec};
use tokio::sync::mpsc;

use self::ahead::ContainerAhead;
use self::builds::ContainerExecutor;
use self::host::ContainerHost;
use self::memory::old_inits::share_old_inits;
use self::staging::StagedCheckpoint;
use self::start::Starter;
use crate::backend::{Adoption, Backend, EndCauses, Launch, RestoredAhead, Staged, Started};
use crate::error::Result;
use crate::progress::Reporter;
use crate::store::checkpoint_notes::CheckpointNotes;

pub struct ContainerBackend(pub Arc<ContainerHost>);

#[async_trait]
impl Backend for ContainerBackend {
    fn reserve_spare(&self, image: TreeId, spec: &SandboxSpec) -> Option<SandboxId> {
        self.0.spares.reserve(image, spec)
    }

    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started> {
        Starter::new(&self.0, launch).start_fresh(report).await
    }

    async fn try_start(&self) -> Result<()> {
        check::try_start(&self.0).await
    }

    async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        let host = self.0.clone();
        let parts = host.stage(id, manifest, None, report).await?;
        Ok(Box::new(StagedContainer { host, id, parts }))
    }

    async fn restore_ahead(
        &self,
        manifest: &Manifest,
        launch: &Launch<'_>,
    ) -> Result<Box<dyn RestoredAhead>> {
        let restored = ContainerAhead::restore(&self.0, manifest, launch);
        Ok(Box::new(restored.await?))
    }

    async fn adopt(&self, launch: &Launch<'_>, paused: bool) -> Result<Adoption> {
        Starter::new(&self.0, launch).adopt(paused).await
    }

    fn feature(&self) -> Option<&'static str> {
        None
    }

    fn complete_status(&self, status: &mut HostStatus) {
        let (runtime, inspector) = (&self.0.runtime, &self.0.inspector);
        status.probe_set = inspector.probe_set().to_owned();
        status.probe_fallbacks = inspector.fallbacks();
        status.runc = Some(runtime.capabilities().runc.clone());
        status.criu = runtime.capabilities().criu.clone().ok();
    }

    fn can_save_processes(&self) -> bool {
        self.0.runtime.capabilities().criu.is_ok()
    }

    fn depends_on_host(&self) -> bool {
        true
    }

    fn xsave_bytes(&self) -> Option<u32> {
        self.0.xsave_bytes
    }

    fn list_misfits(&self, needed: &Compat, notes: &CheckpointNotes) -> Vec<String> {
        let mut misfits = HostProfile::from(needed).list_misfits(&(&self.0.compat).into());
        if let Some((dumped, here)) = notes.xsave_bytes.zip(self.0.xsave_bytes)
            && dumped != here
        {
            misfits.push(format!(
                "a CPU with {here} bytes of registers (xsave), not {dumped}"
            ));
        }
        misfits
    }

    fn open_executor(
        &self,
        spec: SandboxSpec,
        client: mpsc::Sender<BuildEvent>,
    ) -> Result<Box<dyn Executor>> {
        Ok(Box::new(ContainerExecutor::new(
            self.0.clone(),
            spec,
            client,
        )))
    }

    fn explain_end(&self, name: &SandboxName) -> EndCauses {
        let members = self.0.runtime.resources().list_members(name);
        let servers = &self.0.memory.page_servers;
        EndCauses {
            failed_disk: self.0.watched_disks.find_failure(name),
            lost_memory: (members.unwrap_or_default().iter())
                .find_map(|own| servers.find_failure(own)),
        }
    }

    async fn release(&self, name: &SandboxName) {
        self.0.watched_disks.abandon(name).await;
    }

    async fn forget(&self, name: &SandboxName) -> Result<()> {
        Ok(self.0.runtime.forget(name).await?)
    }

    async fn upgrade_state(&self) -> Result<()> {
        let inits = self.0.runtime.resources().inits();
        share_old_inits(&self.0.images, &self.0.store.key, inits).await
    }

    fn start_maintenance(&self) {
        maintenance::start_maintenance(&self.0);
    }

    fn watch_full_disks(&self, is_wanted: bool) {
        if let Err(error) = self.0.inspector.watch_lack_of_space(is_wanted) {
            tracing::debug!(%error, "cannot watch writes fail for lack of space");
        }
    }

    async fn close(&self) {
        self.0.close_spares().await;
        self.0.memory.dumps.close();
    }
}

struct StagedContainer {
    host: Arc<ContainerHost>,
    id: SandboxId,
    parts: StagedCheckpoint,
}

#[async_trait]
impl Staged for StagedContainer {
    fn fetched_bytes(&self) -> u64 {
        self.parts.fetched
    }

    fn has_all_files(&self) -> Result<bool> {
        self.parts.files.has_all_contents()
    }

    async fn fetch_all_files(&mut self) -> Result<()> {
        let disk = self.parts.files.open_served()?;
        self.parts.fetched += self.host.fetch_all_contents(disk).await?;
        Ok(())
    }

    fn has_processes(&self) -> bool {
        self.parts.processes.is_some()
    }

    fn drop_processes(&mut self) {
        self.parts.processes = None;
    }

    async fn restage(
        self: Box<Self>,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        let Self { host, id, parts } = *self;
        let parts = host.stage(id, manifest, Some(parts), report).await?;
        Ok(Box::new(Self { host, id, parts }))
    }

    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started> {
        let starter = Starter::new(&self.host, launch);
        let observed = Box::pin(starter.begin_staged(&self.parts, report)).await?;
        (starter.finish_staged(observed, &self.parts.files, self.has_processes())).await
    }
}
