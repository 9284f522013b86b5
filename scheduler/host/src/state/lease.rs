//! The end of this host's lease, which the daemon writes and the lease guard reads.
//!
//! The file `lease` holds two numbers: the lease's end, and whether the guard keeps sandboxes
//! frozen. The daemon takes a shared lock on a sandbox's directory to freeze it; the guard an
//! exclusive one to thaw it.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::time::{ClockId, clock_gettime};

use crate::error::{Context, Result};

const FILE: &str = "lease";
const END_OFFSET: u64 = 0;
const HELD_OFFSET: u64 = 8;
/// The time between two reads of the file while a task waits for the lease.
const POLL: Duration = Duration::from_millis(10);

/// The time since the machine started, sleep included.
pub(crate) fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// The lease of the host whose state lies in one directory.
#[derive(Debug)]
pub(crate) struct LeaseFile {
    path: PathBuf,
    file: File,
    /// Set while the daemon ends sandboxes that other hosts took over. Its tasks must not wait for
    /// a lease meanwhile.
    pub(crate) is_registering: AtomicBool,
}

impl LeaseFile {
    /// Opens the lease file in a directory. A new file counts as an ended lease.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        let file = open(&path)?;
        Ok(Self {
            path,
            file,
            is_registering: AtomicBool::new(false),
        })
    }

    fn read(&self, at: u64) -> u64 {
        let mut number = [0; 8];
        // An unreadable number counts as 0: the lease has ended, or the guard has frozen nothing.
        match self.file.read_exact_at(&mut number, at) {
            Ok(()) => u64::from_le_bytes(number),
            Err(_) => 0,
        }
    }

    fn write(&self, at: u64, number: u64) -> Result<()> {
        let written = self.file.write_all_at(&number.to_le_bytes(), at);
        written.context(format!("writing {}", self.path.display()))
    }

    /// Returns when the lease ends, on the clock of [`now`].
    pub(crate) fn end(&self) -> Duration {
        Duration::from_nanos(self.read(END_OFFSET))
    }

    pub(crate) fn set_end(&self, end: Duration) -> Result<()> {
        self.write(END_OFFSET, end.as_nanos() as u64)
    }

    pub(crate) fn is_valid(&self) -> bool {
        now() < self.end()
    }

    /// Notes whether the guard keeps sandboxes frozen.
    pub(crate) fn set_held(&self, held: bool) -> Result<()> {
        self.write(HELD_OFFSET, u64::from(held))
    }

    /// Returns whether the guard keeps sandboxes frozen. This says nothing about the lease's end.
    pub(crate) fn is_held(&self) -> bool {
        self.read(HELD_OFFSET) != 0
    }

    /// Waits until the lease is valid and the guard has thawed everything.
    pub(crate) async fn wait_until_valid(&self) {
        while !self.is_valid() || self.is_held() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Like [`Self::wait_until_valid`], then takes the freezer lock of a sandbox. While that lives,
    /// the guard can still freeze the sandbox, but cannot thaw it after the caller has frozen it.
    pub(crate) async fn keep_thawed(&self, sandbox_dir: &Path) -> Result<FreezerLock> {
        loop {
            self.wait_until_valid().await;
            let dir = File::open(sandbox_dir);
            let dir = dir.context(format!("opening {}", sandbox_dir.display()))?;
            // A guard of an older release outlives an upgrade, and locks the lease file instead.
            let files = vec![dir, open(&self.path)?];
            let lock = |file| flock(file, FlockOperation::NonBlockingLockShared).is_ok();
            if files.iter().all(lock) && !self.is_held() {
                return Ok(FreezerLock(files));
            }
        }
    }
}

/// The right to freeze and thaw one sandbox.
#[derive(Debug)]
pub(crate) struct FreezerLock(#[expect(dead_code, reason = "their locks end with it")] Vec<File>);

impl FreezerLock {
    /// Takes the lock of a sandbox exclusively. Returns `None` if it is in use.
    pub(crate) fn try_lock_alone(sandbox_dir: &Path) -> Option<Self> {
        // Without a directory, the daemon cannot have the lock either.
        let dirs = Vec::from_iter(File::open(sandbox_dir));
        let lock = |dir| flock(dir, FlockOperation::NonBlockingLockExclusive).is_ok();
        dirs.iter().all(lock).then_some(Self(dirs))
    }
}

fn open(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    let file = options.mode(0o600).open(path);
    file.context(format!("opening {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn new_lease_has_ended_and_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let lease = LeaseFile::open(dir.path()).unwrap();
        assert!(!lease.is_valid());
        lease.set_end(now() + Duration::from_secs(60)).unwrap();
        lease.set_held(true).unwrap();
        let other = LeaseFile::open(dir.path()).unwrap();
        assert!(other.is_valid() && other.is_held());
        let wait = lease.keep_thawed(dir.path());
        assert!(tokio::time::timeout(POLL * 3, wait).await.is_err());
        other.set_held(false).unwrap();
        let _locked = lease.keep_thawed(dir.path()).await.unwrap();
        assert!(FreezerLock::try_lock_alone(dir.path()).is_none());
        let other = tempfile::tempdir().unwrap();
        assert!(FreezerLock::try_lock_alone(other.path()).is_some());
    }
}
