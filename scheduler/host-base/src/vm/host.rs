//! The parts of the host that all microVMs share. `daemon/startup.rs` puts them together.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidepool_runtime::vm::{
    Accelerator, CpuModel, Note, Origin, Shape, Vm, VmOrder, Vms, find_kvm_defect, find_programs,
};
use tidepool_runtime::{Resources, Shortcut};
use tidepool_thread_safe::ThreadSafe;
use tokio::sync::OnceCell;

use crate::config::{Config, VmAccelerator};
use crate::disks::Disks;
use crate::error::{Context, Result};
use crate::state::boot::read_boot_id;
use crate::state::state_dir::StateDir;
use crate::store::transfer::Store;
use crate::vm::cache::FileCache;
use crate::vm::cpu::{choose_cpu, read_cpu_vendor};

// The files of a microVM, in a stored machine and in its directory.
pub(super) const MEMORY: &str = "memory";
pub(super) const DISK: &str = "disk";
pub(super) const DEVICES: &str = "devices";
pub(super) const IMAGE: &str = "image";

const AGENT: &str = "tidepool-guest";

/// The programs and the accelerator that this host has for microVMs.
pub struct VmSetup {
    pub(super) accelerator: Accelerator,
    pub(super) programs: PathBuf,
    pub(super) agent: PathBuf,
    /// The CPU of the guests that boot here.
    pub(super) cpu_model: CpuModel,
    /// Under KVM, a guest's kernel adapts to the maker of the CPU. Empty for emulation.
    pub(super) cpu_vendor: String,
    /// Changes with these programs, and with each boot of the host: cached files are never synced.
    edition: String,
}

/// Which of the written ranges that this host reports have passed the trial.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Proof {
    pub(super) memory: bool,
    pub(super) disk: bool,
}

#[derive(ThreadSafe)]
pub struct VmHost {
    pub(super) setup: VmSetup,
    pub(super) vms: Vms,
    pub(super) store: Store,
    pub(super) disks: Arc<Disks>,
    pub(super) cache: Arc<FileCache>,
    pub(super) proof: OnceCell<Proof>,
    /// The directory of all sandboxes, in which staged files become theirs by a rename.
    pub(super) staging_dir: PathBuf,
}

impl VmSetup {
    /// Returns the reason if this host cannot run microVMs.
    pub async fn find(config: &Config) -> Result<Self, String> {
        let programs =
            find_programs().ok_or("install the package tidepool-vm, and restart the daemon")?;
        let beside_daemon = std::env::current_exe()
            .unwrap_or_default()
            .with_file_name(AGENT);
        let agent = Some(beside_daemon)
            .filter(|path| path.exists())
            .unwrap_or_else(|| programs.join(AGENT));
        let mut edition = format!(
            "{:?} {:?} {:?}",
            read_boot_id(),
            config.vm_accelerator,
            config.without_shortcut
        );
        for file in [&agent, &programs.join("initrd")] {
            let status = fs::metadata(file).map_err(|e| format!("{}: {e}", file.display()))?;
            edition += &format!(" {} {}", status.ino(), status.ctime());
        }
        let open = |device| File::options().read(true).write(true).open(device);
        open("/dev/net/tun").map_err(|e| format!("/dev/net/tun: {e}"))?;
        let (accelerator, cpu_model, cpu_vendor) = match config.vm_accelerator {
            VmAccelerator::Tcg => (Accelerator::Tcg, CpuModel::Basic, String::new()),
            VmAccelerator::Kvm => {
                let remedy = "`--vm-accelerator tcg` emulates, which is no security boundary";
                open("/dev/kvm").map_err(|e| format!("/dev/kvm: {e}; {remedy}"))?;
                let vendor = read_cpu_vendor();
                let find_defect = |model| find_kvm_defect(&programs, model);
                let chosen = choose_cpu(config.vm_cpu, &vendor, find_defect).await;
                let model = chosen.map_err(|defect| format!("{defect}; {remedy}"))?;
                (Accelerator::Kvm, model, vendor)
            }
        };
        Ok(Self {
            accelerator,
            programs,
            agent,
            cpu_model,
            cpu_vendor,
            edition,
        })
    }
}

impl VmHost {
    pub fn open(
        setup: VmSetup,
        (config, state): (&Config, &StateDir),
        resources: &Resources,
        store: &Store,
        disks: &Arc<Disks>,
    ) -> Result<Self> {
        let edition = blake3::hash(
            [&setup.edition, resources.init_digest()]
                .concat()
                .as_bytes(),
        )
        .to_hex();
        let cache = FileCache::start(
            &state.root().join("vm"),
            &edition[..16],
            *config.keep_images,
            disks,
        )?;
        Ok(Self {
            proof: OnceCell::new_with(cache.read_note()),
            setup,
            vms: Vms::new(resources.clone()),
            store: store.clone(),
            disks: disks.clone(),
            cache,
            staging_dir: state.sandboxes(),
        })
    }

    /// Returns the proof for a running microVM. An upgrade ends the host's proof, but the microVM
    /// keeps its QEMU and the host's kernel, so it keeps its copy of the proof too.
    pub(super) fn share_proof(&self, vm: &Vm) -> Proof {
        if let Some(proof) = self.proof.get() {
            // Without the note, the next daemon only copies more.
            let _ = vm.write_note(Note::Proof, &serde_json::json!(proof).to_string());
            return *proof;
        }
        let note = vm.read_note(Note::Proof).unwrap_or_default();
        let mut proof: Proof = serde_json::from_str(&note).unwrap_or_default();
        proof.memory &= self
            .vms
            .resources()
            .shortcuts()
            .is_on(Shortcut::WriteTracking);
        proof
    }

    /// Describes the microVM whose files lie in `dir`.
    pub(super) fn build_order(&self, shape: Shape, dir: &Path) -> VmOrder {
        VmOrder {
            shape,
            programs: self.setup.programs.clone(),
            memory: dir.join(MEMORY),
            image: dir.join(IMAGE),
            disk: dir.join(DISK),
            origin: Origin::Devices(dir.join(DEVICES)),
        }
    }

    /// Makes a file without a name that reads as zeros.
    pub(super) fn create_spool(&self, len: u64) -> Result<File> {
        let spool = tempfile::tempfile_in(&self.staging_dir);
        spool
            .and_then(|file| file.set_len(len).map(|()| file))
            .context("making a temporary file")
    }
}

/// Makes a file of zeros that QEMU's user can read.
pub(super) fn create_file(path: &Path, len: u64) -> Result<File> {
    let create = || {
        let file = File::create_new(path)?;
        rustix::fs::fchmod(&file, 0o644.into())?;
        file.set_len(len).map(|()| file)
    };
    create().context(format!("making {}", path.display()))
}
