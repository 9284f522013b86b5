//! Reads the tasks of one sandbox without visiting others, and without the registry's lock. See
//! `docs/design/05-reading-the-tasks-of-one-sandbox.md`.

use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aya::maps::{HashMap, MapData};
use aya::programs::ProgramFd;

use super::bpf_syscall;
use super::records::{TASK_BYTES, TaskRecord};

/// `MEMBERS` of `bpf/records.h`.
const TASKS_PER_PAGE: usize = 192;
/// Length of `struct page_end`.
const END_BYTES: usize = 8;
/// `struct walk`, whose first word is the lowest process number of a page.
type Walk = [u32; 2304 / 4];

/// The loaded program `iter_members`, which the readers of all sandboxes share.
pub(crate) struct MemberIterator {
    program: ProgramFd,
    walks: Mutex<HashMap<MapData, u32, Walk>>,
    readings: AtomicU64,
}

impl MemberIterator {
    pub(super) fn new(program: ProgramFd, walks: HashMap<MapData, u32, Walk>) -> Self {
        Self {
            program,
            walks: Mutex::new(walks),
            readings: AtomicU64::new(0),
        }
    }

    /// Returns how often any reader has answered.
    pub(crate) fn count_readings(&self) -> u64 {
        self.readings.load(Ordering::Relaxed)
    }
}

/// Reads the tasks of one sandbox, for one caller at a time.
pub(crate) struct MemberReader {
    iterator: Arc<MemberIterator>,
    slot: u32,
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    /// The iterator, linked to one task of the sandbox. None before any task is known.
    link: Option<OwnedFd>,
    /// The start of a page, as the kernel's map has it.
    from: Option<u32>,
}

impl MemberReader {
    pub(crate) fn new(iterator: Arc<MemberIterator>, slot: u32) -> Self {
        Self {
            iterator,
            slot,
            state: Mutex::default(),
        }
    }

    /// Lets later readings begin at the task `tid`.
    pub(crate) fn link_to(&self, tid: u32) {
        let link = bpf_syscall::link_iterator_to_task(self.iterator.program.as_fd(), tid);
        lock(&self.state).link = link.ok();
    }

    /// Lets later readings begin at one of these tasks.
    pub(crate) fn link_to_any(&self, tasks: &[TaskRecord]) {
        // The first process of the sandbox lives longest.
        let living = tasks.iter().filter(|task| task.exit_state == 0);
        if let Some(task) = living.min_by_key(|task| task.ns_tid) {
            self.link_to(task.tid);
        }
    }

    /// Reads all tasks or none. Without an answer, the caller has to visit all tasks of the host.
    pub(crate) fn read(&self) -> Option<Vec<TaskRecord>> {
        let mut state = lock(&self.state);
        let (mut tasks, mut from) = (Vec::new(), 0);
        let mut bytes = vec![0; TASKS_PER_PAGE * TASK_BYTES + END_BYTES];
        loop {
            self.turn_to(&mut state, from)?;
            let mut run = bpf_syscall::run_iterator(state.link.as_ref()?.as_fd()).ok()?;
            // The program writes a whole page at once, so one read is enough.
            let len = run.read(&mut bytes).ok()?;
            match decode_page(bytes.get(..len)?, self.slot, &mut tasks)? {
                0 => break,
                next if next > from => from = next,
                _ => return None,
            }
        }
        if tasks.is_empty() {
            return None;
        }
        self.iterator.readings.fetch_add(1, Ordering::Relaxed);
        Some(tasks)
    }

    fn turn_to(&self, state: &mut ReaderState, from: u32) -> Option<()> {
        if state.from != Some(from) {
            let mut walk: Walk = [0; _];
            walk[0] = from;
            lock(&self.iterator.walks)
                .insert(&self.slot, &walk, 0)
                .ok()?;
            state.from = Some(from);
        }
        Some(())
    }
}

impl Drop for MemberReader {
    fn drop(&mut self) {
        // A reader that has never read has no entry.
        let _ = lock(&self.iterator.walks).remove(&self.slot);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds the tasks of a page, and returns the start of the next page or 0. None for a page that is
/// unfinished, or that belongs to another sandbox.
fn decode_page(page: &[u8], slot: u32, tasks: &mut Vec<TaskRecord>) -> Option<u32> {
    let (records, next) = page.split_last_chunk()?;
    let (records, owner) = records.split_last_chunk()?;
    if u32::from_ne_bytes(*owner) != slot {
        return None;
    }
    for record in records.chunks(TASK_BYTES) {
        tasks.push(TaskRecord::decode(record)?);
    }
    Some(u32::from_ne_bytes(*next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_page_of_the_own_sandbox_counts() {
        let records = [0; 2 * TASK_BYTES];
        let page = [&records[..], &7u32.to_ne_bytes(), &300u32.to_ne_bytes()].concat();
        let mut tasks = Vec::new();
        assert_eq!(decode_page(&page, 7, &mut tasks), Some(300));
        assert_eq!(tasks.len(), 2);
        assert_eq!(decode_page(&page, 8, &mut tasks), None);
        assert_eq!(decode_page(&records, 0, &mut tasks), None);
        assert_eq!(decode_page(&[], 7, &mut tasks), None);
    }
}
