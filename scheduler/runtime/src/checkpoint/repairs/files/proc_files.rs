//! Open files in `/proc` that do not exist yet when CRIU opens files: those of threads and of
//! descriptors.
//!
//! CRIU opens another file in their place, and the restored process opens the right one before it
//! runs. For a thread that has ended, CRIU opens the file of a process that ends at once.
//! `survey` and `apply` call this.

use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox, is_same_file};
use crate::checkpoint::images::edits::{Images, file, regular, remap};
use crate::checkpoint::images::format::Message;
use crate::checkpoint::repairs::processes::stand_ins::read_threads;
use crate::resources::id_range::IdRange;
use rustix::fs::{fstat, stat};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

/// A file that is always there, and that every user can open.
const PLACEHOLDER: &str = "/proc/version";
const MAX_PATH_BYTES: usize = 120;
/// The tag of a process's id for its table of descriptors, and the tags of `fdinfo_entry`.
const TABLE_ID: u32 = 2;
const ENTRY_FILE_ID: u32 = 1;
const ENTRY_FLAGS: u32 = 2;
const ENTRY_FD: u32 = 4;

/// The repair of one open file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProcFile {
    /// The file of an ended thread, with the pid and the path that CRIU uses for it.
    Ended { pid: i32, path: String },
    /// A file that its holders open again.
    Late {
        path: String,
        flags: i32,
        position: i64,
        /// Its descriptors, and whether each is closed on `exec`.
        holders: Vec<(Descriptor, bool)>,
    },
}

/// A path like `/proc/PID/task/TID/REST` or `/proc/PID/REST`.
#[derive(Debug, PartialEq, Eq)]
struct TaskPath<'a> {
    pid: i32,
    tid: i32,
    rest: &'a str,
}

fn parse_task_path(path: &str) -> Option<TaskPath<'_>> {
    fn split_id(text: &str) -> Option<(i32, &str)> {
        let (id, rest) = text.split_once('/').unwrap_or((text, ""));
        Some((id.parse().ok()?, rest))
    }
    let (pid, rest) = split_id(path.strip_prefix("/proc/")?)?;
    let thread = rest.strip_prefix("task/").and_then(split_id);
    let (tid, rest) = thread.unwrap_or((pid, rest));
    Some(TaskPath { pid, tid, rest })
}

/// Finds the files in the images that need a repair, by their ids.
pub(crate) fn find(
    sandbox: &FrozenSandbox,
    images: &Images,
    ids: IdRange,
) -> io::Result<BTreeMap<u64, ProcFile>> {
    let threads = read_threads(images)?;
    let all_threads: BTreeSet<i32> = threads.values().flatten().copied().collect();
    let (mut found, mut descriptors) = (BTreeMap::new(), None);
    for (id, entry) in images.read_files(file::REGULAR)? {
        let path = str::from_utf8(entry.bytes(regular::NAME)).unwrap_or_default();
        let Some(TaskPath { pid, tid, rest }) = parse_task_path(path) else {
            continue;
        };
        let is_of_descriptor = rest.starts_with("fdinfo/") || rest.starts_with("fd/");
        let is_thread = |id| all_threads.contains(&id) && !threads.contains_key(&id);
        if tid == pid && !is_thread(pid) && !is_of_descriptor {
            continue;
        }
        let exists = sandbox.stat(Path::new(path)).is_ok();
        if !exists && !is_of_descriptor {
            let pid = (tid..).find(|pid| !all_threads.contains(pid));
            let pid = pid.ok_or(io::ErrorKind::InvalidData)?;
            let path = format!("/proc/{pid}/task/{pid}/{rest}");
            found.insert(id, ProcFile::Ended { pid, path });
            continue;
        }
        let descriptors = match &mut descriptors {
            Some(known) => known,
            none => none.insert(read_descriptors(sandbox, images)?),
        };
        let holders = descriptors.remove(&id).unwrap_or_default();
        let flags = entry.number(regular::FLAGS) as i32;
        let mut is_possible = exists && !holders.is_empty() && path.len() <= MAX_PATH_BYTES;
        for (holder, _) in &holders {
            is_possible &= can_reopen(sandbox, *holder, flags, ids)?;
        }
        if !is_possible {
            return Err(io::Error::other(format!(
                "a process holds {path} and could not open it again after a restore; \
                 let it close that file"
            )));
        }
        let late = ProcFile::Late {
            path: path.to_owned(),
            flags,
            position: entry.number(regular::POSITION) as i64,
            holders,
        };
        found.insert(id, late);
    }
    Ok(found)
}

/// Reads the descriptors of each open file from the images.
fn read_descriptors(
    sandbox: &FrozenSandbox,
    images: &Images,
) -> io::Result<BTreeMap<u64, Vec<(Descriptor, bool)>>> {
    let (mut tables, mut found) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    for &pid in sandbox.pids.keys() {
        let ids = format!("ids-{pid}.img");
        if !images.contains(&ids) {
            continue;
        }
        let name = format!("fdinfo-{}.img", images.read_entry(&ids)?.number(TABLE_ID));
        if !images.contains(&name) || !tables.insert(name.clone()) {
            continue;
        }
        for entry in images.read(&name)?.entries {
            let fd = entry.number(ENTRY_FD) as i32;
            let closes_on_exec = entry.number(ENTRY_FLAGS) as i32 & libc::FD_CLOEXEC != 0;
            let of_file = found.entry(entry.number(ENTRY_FILE_ID)).or_default();
            of_file.push((Descriptor { pid, fd }, closes_on_exec));
        }
    }
    Ok(found)
}

/// Returns whether a process could open its file anew, and would lose nothing by that.
fn can_reopen(
    sandbox: &FrozenSandbox,
    holder: Descriptor,
    flags: i32,
    ids: IdRange,
) -> io::Result<bool> {
    let stat_of = |name: &str| io::Result::Ok(stat(sandbox.proc_path(holder.pid, name)?)?);
    let (file, user) = (stat_of(&format!("fd/{}", holder.fd))?, stat_of("")?.st_uid);
    let is_public = flags & libc::O_ACCMODE == libc::O_RDONLY && file.st_mode & 0o004 != 0;
    let is_allowed = is_public || user == file.st_uid || user == ids.root_id();
    let sees_proc = is_same_file(&stat_of("root")?, &fstat(&sandbox.root)?);
    Ok(is_allowed && sees_proc && sandbox.find_watches(&file)?.is_empty())
}

pub(crate) fn edit_images(files: &BTreeMap<u64, ProcFile>, images: &mut Images) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let mut remaps = images.read_remaps()?;
    images.edit_files(file::REGULAR, |id, entry| {
        match files.get(&id) {
            Some(ProcFile::Ended { pid, path }) => {
                entry.set_bytes(regular::NAME, path.as_bytes());
                remaps.push(Message::from_numbers(&[
                    (remap::FILE_ID, id),
                    (remap::TARGET, *pid as u64),
                    (remap::KIND, remap::KIND_PROC),
                ]));
            }
            Some(ProcFile::Late { .. }) => {
                entry.set_bytes(regular::NAME, PLACEHOLDER.as_bytes());
                entry.set_number(regular::FLAGS, libc::O_RDONLY as u64);
                entry.set_number(regular::POSITION, 0);
                entry.remove(regular::SIZE);
                entry.remove(regular::MODE);
            }
            None => {}
        }
        Ok(())
    })?;
    images.replace_remaps(remaps);
    Ok(())
}

impl ProcFile {
    pub(crate) fn is_late(&self) -> bool {
        matches!(self, Self::Late { .. })
    }

    /// Makes the first holder open the file, and gives it to all of them.
    pub(crate) fn reopen(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &StoppedThreads,
    ) -> io::Result<()> {
        let Self::Late {
            path,
            flags,
            position,
            holders,
        } = self
        else {
            return Ok(());
        };
        let (first, _) = holders.first().ok_or(io::ErrorKind::InvalidData)?;
        let opener = sandbox.find_host_pid(first.pid)?;
        let mut words = [[0; 8]; MAX_PATH_BYTES / 8 + 1];
        let text = words.as_flattened_mut()[..MAX_PATH_BYTES].get_mut(..path.len());
        let text = text.ok_or(io::ErrorKind::InvalidData)?;
        text.copy_from_slice(path.as_bytes());
        let at = stopped.find_scratch(opener)?;
        let arguments = [libc::AT_FDCWD.into(), at, (*flags).into(), 0];
        let mut memory = words.map(i64::from_ne_bytes);
        let fd = stopped
            .call_with(opener, libc::SYS_openat, &arguments, &mut memory)
            .map_err(|e| io::Error::other(format!("cannot open {path} again: {e}")))?;
        if *position != 0 {
            let arguments = [fd, *position, libc::SEEK_SET.into()];
            stopped.call(opener, libc::SYS_lseek, &arguments)?;
        }
        let file = sandbox.duplicate(Descriptor {
            pid: first.pid,
            fd: fd as i32,
        })?;
        stopped.call(opener, libc::SYS_close, &[fd])?;
        for (holder, closes_on_exec) in holders {
            let pid = sandbox.find_host_pid(holder.pid)?;
            stopped.replace_descriptor(pid, holder.fd, &file, *closes_on_exec)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_processes_and_threads_are_parsed() {
        let parsed = |pid, tid, rest| Some(TaskPath { pid, tid, rest });
        assert_eq!(parse_task_path("/proc/7/task/9/stat"), parsed(7, 9, "stat"));
        assert_eq!(parse_task_path("/proc/7/task/9"), parsed(7, 9, ""));
        assert_eq!(parse_task_path("/proc/7/task"), parsed(7, 7, "task"));
        assert_eq!(
            parse_task_path("/proc/7/fdinfo/3"),
            parsed(7, 7, "fdinfo/3")
        );
        assert_eq!(parse_task_path("/proc/meminfo"), None);
    }
}
