//! The back end of microVMs. In this crate, only it knows QEMU and the guest's agent. See
//! `docs/design/85-microvms.md`.
//!
//! | files | responsibility |
//! |---|---|
//! | [`start`], [`staging`] | from an image or a checkpoint to a running guest |
//! | [`templates`], [`trial`] | booted guests to start from; the proof of tracking |
//! | [`instance`], [`upkeep`] | requests to a running microVM, and its supervision |
//! | [`console`] | the reason why a guest has ended |
//! | [`capturer`], [`files`], [`machine`], [`last_saved`] | its turns |
//! | [`guest`], [`link`] | stopping and waking a guest; the connection to its agent |
//! | [`host`], [`cache`], [`cpu`] | the parts that all share |

mod cache;
mod capturer;
mod console;
mod cpu;
mod files;
mod guest;
pub mod host;
mod instance;
mod last_saved;
mod link;
mod machine;
mod staging;
mod start;
mod templates;
mod trial;
mod upkeep;

use std::sync::Arc;

use async_trait::async_trait;
use tidepool_proto::api::HostStatus;
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{SandboxId, needs};
use tidepool_runtime::SandboxName;
use tidepool_runtime::vm::{Accelerator, CpuModel, Note};

use self::host::VmHost;
use self::staging::StagedVm;
use crate::backend::{Adoption, Backend, EndCauses, Launch, Staged, Started};
use crate::disks::failures::DiskFailure;
use crate::error::Result;
use crate::progress::Reporter;
use crate::store::checkpoint_notes::CheckpointNotes;

pub struct VmBackend(pub Arc<VmHost>);

#[async_trait]
impl Backend for VmBackend {
    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started> {
        let staged = StagedVm::of_image(&self.0, launch, report).await?;
        start::start_staged(&staged, launch, report).await
    }

    async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        Ok(Box::new(
            StagedVm::of_checkpoint(&self.0, id, manifest, report).await?,
        ))
    }

    async fn adopt(&self, launch: &Launch<'_>, paused: bool) -> Result<Adoption> {
        start::adopt(&self.0, launch, paused).await
    }

    fn feature(&self) -> Option<&'static str> {
        Some(match self.0.setup.accelerator {
            Accelerator::Kvm => needs::VM_KVM,
            Accelerator::Tcg => needs::VM_TCG,
        })
    }

    fn complete_status(&self, status: &mut HostStatus) {
        let accelerator = match self.0.setup.accelerator {
            Accelerator::Kvm => format!("KVM with the CPU model {}", self.0.setup.cpu_model.name()),
            Accelerator::Tcg => "emulated, which is no security boundary".to_owned(),
        };
        let tracking = match self.0.proof.get().map(|proof| (proof.memory, proof.disk)) {
            None => "write tracking is not tested yet",
            Some((true, true)) => "checkpoints read only written pages and blocks",
            Some((false, true)) => "each checkpoint reads all used memory",
            Some((_, false)) => "each checkpoint reads the whole disk",
        };
        status.microvms = Some(format!("{accelerator}; {tracking}"));
    }

    fn describe_guest_cpu(&self) -> String {
        let setup = &self.0.setup;
        match setup.cpu_model {
            CpuModel::Basic => setup.cpu_vendor.clone(),
            model => format!("{}/{}", setup.cpu_vendor, model.name()),
        }
    }

    fn can_save_processes(&self) -> bool {
        true
    }

    /// A machine brings its kernel and the model of its CPU. Staging checks the rest.
    fn list_misfits(&self, _needed: &Compat, _notes: &CheckpointNotes) -> Vec<String> {
        Vec::new()
    }

    fn explain_end(&self, name: &SandboxName) -> EndCauses {
        EndCauses {
            failed_disk: self
                .0
                .vms
                .read_note(name, Note::DiskFailure)
                .map(DiskFailure::Other),
            lost_memory: None,
        }
    }

    fn count_inner_oom_kills(&self, name: &SandboxName) -> u64 {
        let kills = self.0.vms.read_note(name, Note::OomKills);
        kills
            .and_then(|kills| kills.parse::<u32>().ok())
            .map_or(0, u64::from)
    }
}

#[async_trait]
impl Staged for StagedVm {
    fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes
    }

    /// The disk of a microVM is written whole when it is staged.
    fn has_all_files(&self) -> Result<bool> {
        Ok(true)
    }

    async fn fetch_all_files(&mut self) -> Result<()> {
        Ok(())
    }

    fn has_processes(&self) -> bool {
        self.trees.is_some_and(|(_, machine)| machine.is_some())
    }

    /// A machine lies in files, and its disk is of no use without it.
    fn drop_processes(&mut self) {}

    async fn restage(
        mut self: Box<Self>,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        if self.trees == Some(staging::list_trees(manifest)) {
            self.fetched_bytes = 0;
            return Ok(self);
        }
        let backend = VmBackend(self.host.clone());
        drop(self);
        backend.stage(manifest.sandbox, manifest, report).await
    }

    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started> {
        start::start_staged(self, launch, report).await
    }
}
