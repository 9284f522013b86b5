//! The memory that a daemon shares with its lease guard: a file on no disk, and without a name.
//!
//! It begins with the end of the lease, which the daemon writes. Notes follow: a line with the
//! cgroup of each sandbox that was frozen for want of a lease.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::io::{ReadWriteFlags, pwritev2};

const NOTES_OFFSET: u64 = 8;

#[derive(Debug)]
pub struct LeaseMemory(pub File);

impl LeaseMemory {
    /// Makes the memory of a lease that has ended.
    pub(crate) fn create() -> io::Result<Self> {
        let memory = Self(memfd_create("lease", MemfdFlags::CLOEXEC)?.into());
        memory.set_end(Duration::ZERO)?;
        Ok(memory)
    }

    /// Returns the machine's uptime at which the lease ends. An unreadable lease has ended.
    pub fn end(&self) -> Duration {
        let mut nanos = [0; 8];
        let read = self.0.read_exact_at(&mut nanos, 0);
        Duration::from_nanos(read.map_or(0, |()| u64::from_le_bytes(nanos)))
    }

    pub(crate) fn set_end(&self, end: Duration) -> io::Result<()> {
        self.0
            .write_all_at(&(end.as_nanos() as u64).to_le_bytes(), 0)
    }

    /// Appends a note. Several processes may do so at once.
    pub(crate) fn note_frozen(&self, cgroup: &str) -> io::Result<()> {
        let line = [cgroup.as_bytes(), b"\n"].map(IoSlice::new);
        pwritev2(&self.0, &line, 0, ReadWriteFlags::APPEND)?;
        Ok(())
    }

    /// Returns the notes after the first `taken` bytes, advances `taken`, and frees their memory.
    pub(crate) fn take_notes(&self, taken: &mut u64) -> io::Result<Vec<String>> {
        let offset = NOTES_OFFSET + *taken;
        let mut bytes = vec![0; self.0.metadata()?.len().saturating_sub(offset) as usize];
        self.0.read_exact_at(&mut bytes, offset)?;
        let Some(end) = bytes.iter().rposition(|byte| *byte == b'\n') else {
            return Ok(Vec::new());
        };
        *taken += end as u64 + 1;
        let free = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = fallocate(&self.0, free, NOTES_OFFSET, *taken);
        let notes = String::from_utf8_lossy(&bytes[..end]);
        Ok(notes.lines().map(String::from).collect())
    }
}
