//! The seam between the host and a way to run sandboxes: see `docs/design/59-back-ends.md`.
//!
//! A [`Backend`] starts or adopts an [`Instance`], which comes with a [`Capturer`] for its turns.
//! `container/` and `vm/` implement them, and `ops/lint seam` keeps their names out of other code.

pub mod abilities;
pub mod backends;
pub mod capturer;
pub mod instance;

use std::sync::Arc;

use async_trait::async_trait;
use tidepool_builder::Executor;
use tidepool_proto::api::{BuildEvent, HostStatus};
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{ErrorKind, SandboxId, TreeId, TurnNo};
use tidepool_runtime::{Key, SandboxName, SandboxSpec};
use tokio::sync::mpsc;

use crate::backend::capturer::Capturer;
use crate::backend::instance::Instance;
use crate::disks::failures::DiskFailure;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{HostError, Result};
use crate::progress::Reporter;
use crate::store::checkpoint_notes::CheckpointNotes;

/// Begins the names of the instances in which builds run, and of others without a sandbox.
pub const BUILD_PREFIX: &str = "build-";

/// The turn in the manifest of files that a new sandbox begins with. No store has that manifest.
pub const BEFORE_CREATION: TurnNo = TurnNo(0);

/// A way to run sandboxes.
#[async_trait]
pub trait Backend: Send + Sync {
    /// Returns the id that a new sandbox needs to get an instance that was made ahead.
    fn reserve_spare(&self, _image: TreeId, _spec: &SandboxSpec) -> Option<SandboxId> {
        None
    }

    /// Starts an instance of an image, with init as its only process.
    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started>;

    /// Starts and removes an instance that has no input of a user, and needs no store. Only one
    /// call may be under way.
    async fn try_start(&self) -> Result<()> {
        Ok(())
    }

    /// Makes a checkpoint ready to start. An instance of its sandbox may run meanwhile.
    async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>>;

    /// Stages a checkpoint and does the slow part of its start. All processes are frozen then.
    /// The caller destroys the instance and its directory, also after a failure.
    async fn restore_ahead(
        &self,
        _manifest: &Manifest,
        _launch: &Launch<'_>,
    ) -> Result<Box<dyn RestoredAhead>> {
        Err(describe_missing_step("restore_ahead"))
    }

    /// Takes over an instance of an earlier daemon, and leaves it frozen only if it is `paused`.
    async fn adopt(&self, launch: &Launch<'_>, paused: bool) -> Result<Adoption>;

    /// Returns the feature that its sandboxes need of every host, if some hosts lack it.
    fn feature(&self) -> Option<&'static str>;

    /// Fills in its programs, probes and shortcuts.
    fn complete_status(&self, status: &mut HostStatus);

    fn can_save_processes(&self) -> bool;

    /// Returns whether its saved processes depend on the kernel and the CPU of their host.
    fn depends_on_host(&self) -> bool {
        false
    }

    /// Returns the size of a thread's registers, if its saved processes depend on that size.
    fn xsave_bytes(&self) -> Option<u32> {
        None
    }

    /// Returns `MAKER` or `MAKER/MODEL`, if its guests can go on only at hosts with the same text.
    fn describe_guest_cpu(&self) -> String {
        String::new()
    }

    /// Lists the reasons why saved processes cannot run on this host.
    fn list_misfits(&self, needed: &Compat, notes: &CheckpointNotes) -> Vec<String>;

    /// Prepares for the commands of one build. They end when `client` closes.
    fn open_executor(
        &self,
        _spec: SandboxSpec,
        _client: mpsc::Sender<BuildEvent>,
    ) -> Result<Box<dyn Executor>> {
        Err(describe_missing_step("open_executor"))
    }

    /// Returns its own reasons for the end of an instance. Another back end's instance has none.
    fn explain_end(&self, name: &SandboxName) -> EndCauses;

    /// Counts the kills for lack of memory that the host's kernel cannot see.
    fn count_inner_oom_kills(&self, _name: &SandboxName) -> u64 {
        0
    }

    /// Lets go of all that could keep the processes of an instance from dying. A kill follows.
    async fn release(&self, _name: &SandboxName) {}

    /// Removes its own parts of an instance whose processes were killed.
    async fn forget(&self, _name: &SandboxName) -> Result<()> {
        Ok(())
    }

    /// Brings the files that older releases left for it up to date.
    async fn upgrade_state(&self) -> Result<()> {
        Ok(())
    }

    /// Starts its background work, once its instances are adopted.
    fn start_maintenance(&self) {}

    /// Says whether a disk may fill below its limit, for `Instance::has_met_full_disk`. Blocks.
    fn watch_full_disks(&self, _is_wanted: bool) {}

    /// Cleans up at the daemon's end. Instances run on.
    async fn close(&self) {}
}

/// The failures for which a back end had to end an instance.
#[derive(Default)]
pub struct EndCauses {
    pub failed_disk: Option<DiskFailure>,
    /// Why its stored memory could not be supplied.
    pub lost_memory: Option<String>,
}

/// A checkpoint that is ready to start. Dropping it frees its space.
#[async_trait]
pub trait Staged: Send + Sync {
    /// Returns the bytes that came from the store.
    fn fetched_bytes(&self) -> u64;

    /// Tells whether the contents of all its files are on this host, each checked against its name.
    fn has_all_files(&self) -> Result<bool>;

    /// Fetches and checks the contents that would otherwise come after the start.
    async fn fetch_all_files(&mut self) -> Result<()>;

    fn has_processes(&self) -> bool;

    /// Frees the memory of its processes, and keeps the files.
    fn drop_processes(&mut self);

    /// Stages another checkpoint of the same sandbox, and reuses the unchanged parts.
    async fn restage(
        self: Box<Self>,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>>;

    /// Starts one instance, whose directory is absent. Restored processes are frozen and have not
    /// run. Without them, a fresh init runs.
    async fn start(&self, launch: &Launch<'_>, report: &Reporter) -> Result<Started>;
}

/// An instance that [`Staged::start`] completes. That start has the same [`Launch`] as the restore,
/// except for the directory and the identity of a fork.
pub trait RestoredAhead: Staged {
    /// Fails if the instance has come to harm while it waited. Blocks.
    fn probe(&self) -> Result<()>;
}

/// The instance that a back end is to start or adopt.
pub struct Launch<'a> {
    pub(crate) id: SandboxId,
    pub name: SandboxName,
    /// The name that users know.
    pub(crate) sandbox: &'a str,
    pub dir: &'a SandboxDir,
    pub(crate) image: TreeId,
    pub spec: &'a SandboxSpec,
    pub init_key: Key,
    /// A fresh init should see a boot id other than that of its host.
    pub(crate) wants_boot_id: bool,
    /// The checkpoint still has the host name and machine id of a parent.
    pub(crate) is_new_fork: bool,
    /// For an adoption: [`Started::pristine`] of the instance's start.
    pub(crate) pristine: Option<&'a serde_json::Value>,
}

/// A started or adopted instance.
pub struct Started {
    pub instance: Arc<dyn Instance>,
    pub capturer: Box<dyn Capturer>,
    /// The back end's note of the state, besides files, that a fresh start brings back by itself.
    /// `None` after a restore of processes.
    pub pristine: Option<serde_json::Value>,
    /// Why restored processes may not recognise their files.
    pub identity_lost: Option<String>,
    /// The restored programs that may go wrong, with the reasons.
    pub programs_at_risk: Option<String>,
    /// The restored programs that may draw the random numbers of another instance.
    pub random_risk: Option<String>,
    /// The restored programs that depend on the start times of processes.
    pub start_time_users: Option<String>,
    /// The time from the restored dump until the first of its threads runs by itself; zero if
    /// that is unknown.
    pub next_wake: std::time::Duration,
}

/// The result of looking for an instance of an earlier daemon.
pub enum Adoption<T = Started> {
    Alive(T),
    /// It ended while no daemon ran.
    Dead,
    /// It is gone, or never began to run.
    Absent,
}

/// Reports a fault of the host: it has asked a back end for a step that `abilities.rs` rules out.
pub fn describe_missing_step(step: &str) -> HostError {
    HostError::failed(format!("this back end has no step {step}"))
}

/// Adds the way out to an error that concerns only the processes of a checkpoint.
pub fn offer_files_only(mut e: HostError) -> HostError {
    e.concerns_processes |= matches!(e.kind, ErrorKind::Failed | ErrorKind::Corruption);
    e.advise("`tidepool restore --files-only` brings the files back without them")
}

pub fn offer_salvage(mut e: HostError) -> HostError {
    if e.kind == ErrorKind::Corruption {
        e.message += "; `tidepool restore --salvage` brings back the files that remain";
    }
    e
}
