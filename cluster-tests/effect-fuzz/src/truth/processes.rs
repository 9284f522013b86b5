//! Reads processes for `Truth::read`: their memory, page by page, and their kernel state.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use tidepool_inspector::pid_ns_inode;

use super::Digest;

/// The host's id of a process and its start time.
pub type ProcessId = (u32, u64);

/// The size of a page on all supported machines.
const PAGE: usize = 4096;

/// A process at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// State, parent, mappings, and the contents of private pages and of shared ones without a
    /// file.
    pub memory: Digest,
    /// Kernel state, which other processes can change while this one sleeps.
    pub kernel: BTreeMap<String, String>,
}

/// Reads all living processes in the pid namespace of `init`, except `init` itself.
pub(super) fn read(init: u32) -> io::Result<BTreeMap<ProcessId, Process>> {
    let namespace = pid_ns_inode(init)?;
    let mut found = BTreeMap::new();
    for entry in fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|n| n.parse().ok()) else {
            continue;
        };
        // The namespace is unreadable if the process is gone or may not be inspected.
        if pid == init || !pid_ns_inode(pid).is_ok_and(|ns| ns == namespace) {
            continue;
        }
        let gone = |e: &io::Error| {
            e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH)
        };
        match read_process(pid) {
            Ok(Some((start, process))) => {
                found.insert((pid, start), process);
            }
            Ok(None) => {}
            Err(e) if gone(&e) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(found)
}

/// Reads the start time and the state of a process, if it lives.
fn read_process(pid: u32) -> io::Result<Option<(u64, Process)>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or("").split(' ').collect();
    // `fields` starts with field 3 of the file, the state. Field 4 is the parent, 22 the start.
    let field = |number: usize| fields.get(number - 3).copied().unwrap_or("?");
    if matches!(field(3), "?" | "Z" | "X") {
        return Ok(None);
    }
    let start = field(22).parse().unwrap_or(0);
    let mut hash = blake3::Hasher::new();
    hash.update(field(3).as_bytes()).update(field(4).as_bytes());
    hash_memory(pid, &mut hash)?;
    let mut kernel = read_kernel_state(pid)?;
    kernel.insert("nice".into(), field(19).into());
    let process = Process {
        memory: *hash.finalize().as_bytes(),
        kernel,
    };
    Ok(Some((start, process)))
}

fn hash_memory(pid: u32, hash: &mut blake3::Hasher) -> io::Result<()> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let pages = File::open(format!("/proc/{pid}/pagemap"))?;
    for line in fs::read_to_string(format!("/proc/{pid}/maps"))?.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let word = |at: usize| words.get(at).copied().unwrap_or("");
        let (range, permissions, inode) = (word(0), word(1), word(4));
        // The file's name is left out, because other processes can rename the file.
        hash.update(range.as_bytes()).update(permissions.as_bytes());
        let Some(range) = parse_range(range) else {
            continue;
        };
        let private = permissions.ends_with('p');
        let named = word(5);
        // Shared anonymous memory is listed as a mapping of /dev/zero.
        let without_file = inode == "0" || named.starts_with("/dev/zero");
        // The kernel's own pages change by themselves. Shared pages of files are compared by the
        // file walk in `truth::hash_files`.
        if named.starts_with("[v") || !private && !without_file {
            continue;
        }
        used_pages(&memory, &pages, range, private, |at, page| {
            hash.update(&at.to_le_bytes()).update(page);
        })?;
    }
    Ok(())
}

/// Parses the address range of a line in `/proc/PID/maps`.
pub(crate) fn parse_range(range: &str) -> Option<(u64, u64)> {
    let (from, to) = range.split_once('-')?;
    let hex = |s| u64::from_str_radix(s, 16).ok();
    Some((hex(from)?, hex(to)?))
}

/// Calls `each` with the index within the range and the content of each page in use. With
/// `private`, skips file-backed and shared pages, leaving the process's own copies.
pub(crate) fn used_pages(
    memory: &File,
    pages: &File,
    (from, to): (u64, u64),
    private: bool,
    mut each: impl FnMut(u64, &[u8]),
) -> io::Result<()> {
    let count = ((to - from) as usize) / PAGE;
    // `pages` is `/proc/PID/pagemap`, which has 8 bytes for each page.
    let mut entries = vec![0u8; count * 8];
    let got = pages.read_at(&mut entries, from / PAGE as u64 * 8)?;
    let mut page = vec![0u8; PAGE];
    for (at, entry) in entries[..got].as_chunks().0.iter().enumerate() {
        let entry = u64::from_le_bytes(*entry);
        let (present, swapped, of_a_file) = (
            entry >> 63 & 1 == 1,
            entry >> 62 & 1 == 1,
            entry >> 61 & 1 == 1,
        );
        if !present && !swapped || private && of_a_file {
            continue;
        }
        match memory.read_at(&mut page, from + (at * PAGE) as u64) {
            Ok(n) => each(at as u64, &page[..n]),
            Err(_) => each(at as u64, b"unreadable"),
        }
    }
    Ok(())
}

fn read_kernel_state(pid: u32) -> io::Result<BTreeMap<String, String>> {
    let text = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
    let mut found = BTreeMap::new();
    for line in text("status")?.lines() {
        let Some((key, value)) = line.split_once(':') else {
            continue;
        };
        let kept = [
            "Name",
            "Umask",
            "Uid",
            "Gid",
            "Groups",
            "NSpgid",
            "NSsid",
            "SigPnd",
            "ShdPnd",
            "SigBlk",
            "SigIgn",
            "SigCgt",
            "CapEff",
            "Seccomp",
            "Cpus_allowed",
            "Threads",
        ];
        if kept.contains(&key) {
            found.insert(key.to_owned(), value.trim().to_owned());
        }
    }
    found.insert("limits".into(), text("limits")?);
    found.insert("oom".into(), text("oom_score_adj")?);
    for name in ["cwd", "root"] {
        let place = fs::metadata(format!("/proc/{pid}/{name}"));
        let place = place.map(|m| format!("{} {}", m.dev(), m.ino()));
        found.insert(name.into(), place.unwrap_or_default());
    }
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let fd = entry?.file_name().to_string_lossy().into_owned();
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}"));
        let file = file
            .map(|m| format!("{} {}", m.dev(), m.ino()))
            .unwrap_or_default();
        // Position, flags, locks, counters.
        let info = text(&format!("fdinfo/{fd}"))?;
        found.insert(format!("descriptor {fd}"), format!("{file} {info}"));
    }
    Ok(found)
}
