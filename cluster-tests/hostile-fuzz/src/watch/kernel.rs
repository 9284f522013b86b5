//! The settings and the log of the host's kernel. `HostWatch` checks them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Ignored paths below `/proc/sys`: counters, a rate that the kernel adapts, and network settings,
/// which any container engine on this machine may change.
const CHANGING: [&str; 11] = [
    "fs/aio-nr",
    "fs/dentry-state",
    "fs/file-nr",
    "fs/inode-nr",
    "fs/inode-state",
    "fs/quota",
    "kernel/ns_last_pid",
    "kernel/perf_event_max_sample_rate",
    "kernel/pty/nr",
    "kernel/random",
    "net",
];

/// Messages of a kernel that is in trouble.
const FAULTS: [&str; 11] = [
    "BUG: ",
    "Oops",
    "WARNING: ",
    "Kernel panic",
    "soft lockup",
    "hard LOCKUP",
    "blocked for more than",
    "rcu: INFO",
    "refcount_t: ",
    "EXT4-fs error",
    // A sandbox that reaches its own limit gives another message.
    "Out of memory: ",
];

/// The values below `/proc/sys`.
pub(super) struct Settings(BTreeMap<PathBuf, String>);

impl Settings {
    pub(super) fn read() -> Self {
        let mut values = BTreeMap::new();
        read_settings(Path::new("/proc/sys"), &mut values);
        Self(values)
    }

    pub(super) fn find_changes(&self) -> Vec<String> {
        let now = Self::read().0;
        let changed = self
            .0
            .iter()
            .filter(|(path, value)| now.get(*path) != Some(value));
        changed
            .map(|(path, before)| {
                let (after, path) = (now.get(path), path.display());
                format!("a setting of the host changed: {path}: {before:?}, now {after:?}")
            })
            .collect()
    }
}

fn read_settings(dir: &Path, values: &mut BTreeMap<PathBuf, String>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = path.strip_prefix("/proc/sys").unwrap_or(&path);
        if CHANGING.iter().any(|changing| name == Path::new(changing)) {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            read_settings(&path, values);
        } else if let Ok(value) = fs::read_to_string(&path) {
            values.insert(path, value);
        }
    }
}

/// The kernel's messages since the start of the run.
pub(super) struct KernelLog(File);

impl KernelLog {
    pub(super) fn open() -> io::Result<Self> {
        let mut options = File::options();
        let mut log = options
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/kmsg")?;
        log.seek(SeekFrom::End(0))?;
        Ok(Self(log))
    }

    /// Returns new messages of a kernel in trouble.
    pub(super) fn find_faults(&mut self) -> Vec<String> {
        let (mut found, mut record) = (Vec::new(), [0; 8192]);
        loop {
            match self.0.read(&mut record) {
                Ok(length) => {
                    let record = String::from_utf8_lossy(&record[..length]);
                    let message = record.split_once(';').map_or("", |(_, message)| message);
                    if FAULTS.iter().any(|fault| message.contains(fault)) {
                        found.push(format!("the kernel says: {}", message.trim()));
                    }
                }
                // Older messages were overwritten.
                Err(e) if e.raw_os_error() == Some(libc::EPIPE) => {}
                Err(_) => return found,
            }
        }
    }
}
