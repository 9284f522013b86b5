//! Files that the processes of a sandbox have mapped shared. Re-arming and the `syscalls` probe set
//! need them.
//!
//! A dirty page of such a mapping takes stores without any event. Either treat the file as dirty at
//! every turn, or re-arm it while the sandbox is frozen (see [`rearm`](super::rearm)).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use crate::processes::procfs::{is_process_gone, list_other_threads};

/// Largest list of mappings. The kernel's default limit of 65536 mappings is about 8 MiB.
const MAX_LIST_BYTES: u64 = 256 << 20;

/// A file mapped shared, writable or not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedMapping {
    /// Process id on the host.
    pub pid: u32,
    /// Path inside the sandbox. Files on memory file systems, memfds and System V segments
    /// (`/SYSV...`) are included.
    pub path: PathBuf,
    /// Whether the kernel shows ` (deleted)` after the name: it is gone, or really ends so. Always
    /// true for memfds and System V segments.
    pub deleted: bool,
}

impl SharedMapping {
    /// Whether this is memory without a file: a memfd, a System V segment, or shared anonymous
    /// memory.
    fn is_anonymous(&self) -> bool {
        let name = self.path.as_os_str().as_encoded_bytes();
        let prefixes = [&b"/memfd:"[..], b"/SYSV", b"/dev/zero"];
        self.deleted && prefixes.iter().any(|p| name.starts_with(p))
    }
}

/// Lists the shared writable file mappings of one process. A process that has ended has none.
///
/// # Errors
/// The caller may not inspect the process.
pub fn shared_writable_mappings(pid: u32) -> io::Result<Vec<SharedMapping>> {
    let all = shared_mappings(pid)?.into_iter();
    let all: BTreeSet<_> = all.filter(|m| m.writable).map(|m| m.mapping).collect();
    Ok(all.into_iter().collect())
}

/// One address range of a shared mapping.
#[derive(Debug)]
pub(crate) struct MappedRange {
    /// Its link in `/proc`, which opens the mapped file.
    pub(crate) link: String,
    /// Whether it is writable now. `mprotect` can change that later.
    pub(crate) writable: bool,
    pub(crate) mapping: SharedMapping,
}

/// Lists all shared file mappings of one process, writable or not. A process that has ended has
/// none.
pub(crate) fn shared_mappings(pid: u32) -> io::Result<Vec<MappedRange>> {
    let (tid, text) = read_process_maps(pid)?;
    let mut found = Vec::new();
    for line in text.split(|b| *b == b'\n') {
        let Some((range, writable, name)) = parse_shared_mapping(line) else {
            continue;
        };
        let range = remove_padding(range);
        let name = resolve_name(tid, &range, name);
        let (name, deleted) = match name.strip_suffix(b" (deleted)") {
            Some(rest) => (rest.to_vec(), true),
            None => (name, false),
        };
        let mapping = SharedMapping {
            pid,
            path: PathBuf::from(OsString::from_vec(name)),
            deleted,
        };
        found.push(MappedRange {
            link: format!("/proc/{tid}/map_files/{range}"),
            writable,
            mapping,
        });
    }
    Ok(found)
}

/// Reads the list of a process's mappings. Also returns the id of the thread that showed it.
fn read_process_maps(pid: u32) -> io::Result<(u32, Vec<u8>)> {
    let text = read_thread_maps(pid)?;
    if text.is_empty() {
        // A main thread that has ended shows no mappings, although the others can still store.
        for tid in list_other_threads(pid)? {
            let text = read_thread_maps(tid)?;
            if !text.is_empty() {
                return Ok((tid, text));
            }
        }
    }
    Ok((pid, text))
}

/// Returns an empty list for a thread that has ended.
fn read_thread_maps(tid: u32) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    let read = fs::File::open(format!("/proc/{tid}/maps"))
        .and_then(|file| file.take(MAX_LIST_BYTES).read_to_end(&mut text));
    match read {
        Ok(got) if got as u64 == MAX_LIST_BYTES => Err(io::Error::other(format!(
            "process {tid} has more than {MAX_LIST_BYTES} bytes of mappings"
        ))),
        Ok(_) => Ok(text),
        Err(e) if is_process_gone(&e) => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// Finds a file that any of these processes has mapped shared, writable or not.
pub(crate) fn find_mapped_file(pids: &BTreeSet<u32>) -> io::Result<Option<PathBuf>> {
    for pid in pids {
        let mut mappings = shared_mappings(*pid)?.into_iter().map(|m| m.mapping);
        if let Some(found) = mappings.find(|m| !m.is_anonymous()) {
            return Ok(Some(found.path));
        }
    }
    Ok(None)
}

/// Removes the leading zeros that `maps` gives low addresses. `map_files` has none.
fn remove_padding(range: &str) -> String {
    let addresses: Vec<_> = range
        .split('-')
        .map(|a| a.trim_start_matches('0'))
        .collect();
    addresses.join("-")
}

/// Finds the real name of a mapped file.
///
/// The list shows a newline as `\012`, just like a name with these four characters. The link is
/// exact.
fn resolve_name(pid: u32, range: &str, shown: &[u8]) -> Vec<u8> {
    if shown.contains(&b'\\')
        && let Ok(link) = fs::read_link(format!("/proc/{pid}/map_files/{range}"))
    {
        return link.into_os_string().into_vec();
    }
    shown.to_vec()
}

/// Parses a line of a maps file into address range, writability and name. None if the line is not a
/// shared mapping of a file.
fn parse_shared_mapping(line: &[u8]) -> Option<(&str, bool, &[u8])> {
    // Range, permissions, offset, device and inode, then blanks, then the name with blanks of its
    // own.
    let mut rest = line;
    let mut fields = [&b""[..]; 5];
    for field in &mut fields {
        let end = rest.iter().position(|b| *b == b' ')?;
        (*field, rest) = (&rest[..end], &rest[end + 1..]);
    }
    let permissions = fields[1];
    if permissions.get(3) != Some(&b's') {
        return None;
    }
    let writable = permissions.get(1) == Some(&b'w');
    let name = rest.trim_ascii_start();
    name.starts_with(b"/").then_some(())?;
    Some((std::str::from_utf8(fields[0]).ok()?, writable, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_file_mappings_are_parsed() {
        let line = b"7f0-7f1 rw-s 00000000 fe:00 1234                       /data/a b.db";
        assert_eq!(
            parse_shared_mapping(line),
            Some(("7f0-7f1", true, &b"/data/a b.db"[..]))
        );
        assert_eq!(
            parse_shared_mapping(b"7f0-7f1 r--s 00000000 fe:00 1234    /data/a"),
            Some(("7f0-7f1", false, &b"/data/a"[..]))
        );
        for other in [
            &b"7f0-7f1 rw-p 00000000 fe:00 1234    /data/a"[..],
            b"7f0-7f1 rw-s 00000000 00:0e 1234    anon_inode:[io_uring]",
            b"7f0-7f1 rw-p 00000000 00:00 0 ",
            b"7f0-7f1",
            b"",
        ] {
            assert_eq!(
                parse_shared_mapping(other),
                None,
                "{:?}",
                String::from_utf8_lossy(other)
            );
        }
    }

    #[test]
    fn ended_process_has_no_mappings() {
        assert_eq!(
            shared_writable_mappings(u32::MAX / 4).expect("readable"),
            []
        );
    }
}
