//! The lease guard: two processes that freeze the host's sandboxes when its lease ends, since a
//! daemon that is dead or stopped cannot. See `docs/design/70-hosts-and-leases.md`.
//!
//! This file is the daemon's side. `daemon/startup.rs` opens it, and `Membership` owns it.

mod handles;
mod process;
mod sentry;

pub use self::process::{ARGUMENT, run};

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_runtime::SandboxFreezer;

use self::handles::GuardHandle;
use self::sentry::{FREEZE_AGAIN, Sentry};
use crate::error::{Context, Result};
use crate::state::lease::HostLease;

pub struct LeaseGuard {
    pub(crate) lease: Arc<HostLease>,
    dir: PathBuf,
    cgroup_parent: String,
    freezer: SandboxFreezer,
    /// The guards of earlier daemons. They enforce their own lease until this daemon has one.
    earlier: Mutex<Vec<GuardHandle>>,
    twins: Mutex<Vec<GuardHandle>>,
    /// The thread that thaws. It also freezes, in case both twins fail.
    thread: OnceLock<JoinHandle<()>>,
}

impl LeaseGuard {
    /// Prepares the guard of the state directory `dir`. It starts with [`Self::extend_lease`].
    pub fn open(dir: &Path, cgroup_parent: String) -> Result<Self> {
        let mut earlier = GuardHandle::find_all(dir)?;
        earlier.retain(GuardHandle::keep_running);
        Ok(Self {
            lease: Arc::new(HostLease::new()?),
            dir: dir.to_owned(),
            freezer: SandboxFreezer::new(&cgroup_parent)?,
            cgroup_parent,
            earlier: Mutex::new(earlier),
            twins: Mutex::default(),
            thread: OnceLock::new(),
        })
    }

    pub fn has_earlier_guards(&self) -> bool {
        !self.earlier.lock().is_empty()
    }

    /// Sets the end of the lease, and makes sure that the sandboxes are frozen then.
    pub fn extend_lease(&self, end: Duration) -> Result<()> {
        let set_end = || self.lease.memory.set_end(end).context("noting the lease");
        if self.thread.get().is_none() {
            // The first twins must not freeze sandboxes that have run through a restart.
            set_end()?;
        }
        self.ensure_twins().context("starting the lease guard")?;
        set_end()?;
        let thread = self.thread.get_or_init(|| {
            let (lease, freezer) = (self.lease.clone(), self.freezer.clone());
            thread::spawn(move || follow_lease(&lease, &freezer))
        });
        thread.thread().unpark();
        self.end_earlier_guards()
    }

    fn ensure_twins(&self) -> Result<()> {
        let mut twins = self.twins.lock();
        if twins.is_empty() || !twins.iter().all(GuardHandle::keep_running) {
            let new = GuardHandle::start_twins(&self.dir, &self.cgroup_parent, &self.lease.memory)?;
            let old = std::mem::replace(&mut *twins, new);
            old.into_iter().for_each(GuardHandle::kill);
        }
        Ok(())
    }

    /// Ends the guards of earlier daemons. A sandbox that they froze stays so until it is adopted.
    pub fn end_earlier_guards(&self) -> Result<()> {
        let earlier = std::mem::take(&mut *self.earlier.lock());
        if earlier.is_empty() {
            return Ok(());
        }
        earlier.into_iter().for_each(GuardHandle::kill);
        // An adoption would not notice a freeze that is only half done.
        for cgroup in self.freezer.list_cgroups()? {
            if self.freezer.is_running(&cgroup) {
                self.freezer.thaw(&cgroup);
            }
        }
        Ok(())
    }
}

/// Freezes and thaws the sandboxes as long as the daemon lives.
fn follow_lease(lease: &HostLease, freezer: &SandboxFreezer) {
    let mut sentry = Sentry::new(&lease.memory, freezer);
    loop {
        let is_released = lease.release_held(|cgroup| freezer.thaw(cgroup));
        let pause = sentry.enforce_lease();
        thread::park_timeout(if is_released { pause } else { FREEZE_AGAIN });
    }
}
