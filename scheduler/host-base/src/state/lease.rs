//! This host's lease as the daemon sees it: its end, and the sandboxes that are frozen for want of
//! it. `membership/lease_guard/` freezes them, and thaws them through [`HostLease::release_held`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};

use crate::error::{Context, Result};
use crate::state::lease_memory::LeaseMemory;

/// The time between two looks while a task waits for the lease.
const POLL: Duration = Duration::from_millis(10);

/// The time since the machine started, sleep included.
pub fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

#[derive(Debug)]
pub struct HostLease {
    pub memory: LeaseMemory,
    freezes: Mutex<Freezes>,
    /// Set while the daemon ends sandboxes that other hosts took over. Its tasks must not wait for
    /// a lease meanwhile.
    pub is_registering: AtomicBool,
}

#[derive(Debug, Default)]
struct Freezes {
    /// The cgroups that the guard froze, and that are not thawed yet.
    held: BTreeSet<String>,
    taken_note_bytes: u64,
    /// The [`FreezerLock`] of each sandbox, by its id.
    locks: BTreeMap<OsString, Weak<()>>,
    /// The [`PauseMark`] of each paused instance, by its name in the runtime.
    pauses: BTreeMap<String, Weak<AtomicBool>>,
}

/// Keeps a new lease from thawing an instance that both the guard and a user have frozen. The flag
/// is set once the mark has prevented a thaw.
pub(crate) type PauseMark = Arc<AtomicBool>;

/// The right to freeze and thaw one sandbox.
#[derive(Debug)]
pub struct FreezerLock(Arc<()>);

impl HostLease {
    /// Makes a lease that has ended.
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            memory: LeaseMemory::create().context("making the memory of the lease")?,
            freezes: Mutex::default(),
            is_registering: AtomicBool::new(false),
        })
    }

    pub fn is_valid(&self) -> bool {
        now() < self.memory.end()
    }

    /// Returns a number that changes whenever the guard freezes something, or `None` without a
    /// valid lease.
    pub(crate) fn find_period(&self) -> Option<u64> {
        let noted = self.lock_freezes().taken_note_bytes;
        self.is_valid().then_some(noted)
    }

    /// Locks the freezes, and brings them up to date.
    fn lock_freezes(&self) -> MutexGuard<'_, Freezes> {
        let mut freezes = self.freezes.lock();
        // After an error, the next call reads the same notes.
        let notes = self.memory.take_notes(&mut freezes.taken_note_bytes);
        freezes.held.extend(notes.unwrap_or_default());
        freezes.locks.retain(|_, lock| lock.strong_count() > 0);
        freezes.pauses.retain(|_, mark| mark.strong_count() > 0);
        freezes
    }

    pub(crate) fn mark_paused(&self, instance: &str) -> PauseMark {
        let (mark, pauses) = (PauseMark::default(), &mut self.lock_freezes().pauses);
        pauses.insert(instance.into(), Arc::downgrade(&mark));
        mark
    }

    /// Returns whether the guard may have frozen an instance since that instance got its mark.
    pub(crate) fn may_have_frozen(&self, mark: &PauseMark) -> bool {
        !self.is_valid() || !self.lock_freezes().held.is_empty() || mark.load(Relaxed)
    }

    /// While the lease is valid, calls `thaw` for each cgroup that the guard froze. Leaves out
    /// sandboxes with a [`FreezerLock`]. Returns whether none is left.
    pub(crate) fn release_held(&self, thaw: impl Fn(&str)) -> bool {
        let Freezes {
            held,
            locks,
            pauses,
            ..
        } = &mut *self.lock_freezes();
        held.retain(|cgroup| {
            // The name of a sandbox's cgroup begins with its id.
            let name = cgroup.rsplit('/').next().unwrap_or_default();
            let id = name.split(['-', '.']).next();
            let stays = !self.is_valid() || id.is_some_and(|id| locks.contains_key(OsStr::new(id)));
            let instance = name
                .rsplit_once('-')
                .map_or(name, |(instance, _host)| instance);
            // The members of a group add a dot and their number to its name.
            let instance = instance.split('.').next().unwrap_or(instance);
            match pauses.get(instance).and_then(Weak::upgrade) {
                _ if stays => {}
                Some(mark) => mark.store(true, Relaxed),
                None => thaw(cgroup),
            }
            stays
        });
        held.is_empty()
    }

    /// Waits until the lease is valid, and all that the guard froze is thawed.
    pub(crate) async fn wait_until_valid(&self) {
        while !self.is_valid() || !self.lock_freezes().held.is_empty() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Like [`Self::wait_until_valid`], then takes the freezer lock of a sandbox. While that lives,
    /// the guard can still freeze the sandbox, but a new lease does not thaw it.
    pub(crate) async fn keep_thawed(&self, sandbox_dir: &Path) -> FreezerLock {
        let id = sandbox_dir.file_name().unwrap_or_default();
        loop {
            self.wait_until_valid().await;
            let mut freezes = self.lock_freezes();
            if freezes.held.is_empty() {
                let shared = freezes.locks.entry(id.to_owned()).or_default();
                let lock = FreezerLock(shared.upgrade().unwrap_or_default());
                *shared = Arc::downgrade(&lock.0);
                return lock;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_outlasts_a_renewal_and_ends_with_a_freeze() {
        let lease = HostLease::new().unwrap();
        let renew = || lease.memory.set_end(now() + Duration::from_secs(600));
        assert_eq!(lease.find_period(), None);
        renew().unwrap();
        let period = lease.find_period().unwrap();
        renew().unwrap();
        assert_eq!(lease.find_period(), Some(period));
        lease.memory.note_frozen("host-1/a-1").unwrap();
        assert!(lease.release_held(|_| ()));
        assert_ne!(lease.find_period().unwrap(), period);
    }

    #[tokio::test]
    async fn held_sandbox_is_thawed_only_with_a_lease_and_without_a_lock() {
        let (lease, dir) = (HostLease::new().unwrap(), Path::new("sandboxes/a"));
        let expect = |name: &'static str| move |cgroup: &str| assert_eq!(cgroup, name);
        lease.memory.note_frozen("host-1/a-1").unwrap();
        assert!(!lease.release_held(expect("none")));
        lease
            .memory
            .set_end(now() + Duration::from_secs(600))
            .unwrap();
        let wait = lease.keep_thawed(dir);
        assert!(tokio::time::timeout(POLL * 3, wait).await.is_err());
        assert!(lease.release_held(expect("host-1/a-1")));

        let lock = lease.keep_thawed(dir).await;
        lease.memory.note_frozen("host-1/a-1").unwrap();
        lease.memory.note_frozen("host-1/b-1").unwrap();
        assert!(!lease.release_held(expect("host-1/b-1")));
        drop(lock);
        assert!(lease.release_held(expect("host-1/a-1")));

        let mark = lease.mark_paused("a");
        assert!(!lease.may_have_frozen(&mark));
        lease.memory.note_frozen("host-1/a-1").unwrap();
        lease.memory.note_frozen("host-1/a.0-1").unwrap();
        assert!(lease.release_held(expect("none")));
        assert!(lease.may_have_frozen(&mark));
    }
}
