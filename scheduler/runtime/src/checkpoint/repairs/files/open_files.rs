//! The device and inode numbers of the files that dumped processes hold.
//!
//! A dump saves them beside the images. A restore compares them with the new root: it names the
//! files that lost their number, and hands those that may be databases to `databases`. See
//! `docs/design/49-file-identity.md`.

use crate::checkpoint::frozen::sandbox::open_path;
use crate::error::{Context, Result};
use crate::files::{read_json, write_atomically};
use crate::processes::{Process, find_living_thread, read_lossy, read_process};
use crate::root::device_number::LIBRARY_NAME;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file beside the images; absent if no regular file is open.
const FILE: &str = "databases.json";
/// The file in the bundle with the warning of the last restore.
const WARNING_FILE: &str = "identity-lost";
const MAX_FILE_BYTES: u64 = 64 << 20;
const MAX_NAMED_PATHS: usize = 5;
/// The size of every database is a multiple of SQLite's smallest page.
const SMALLEST_PAGE: u64 = 512;
/// SQLite avoids the descriptors of the standard streams.
const FIRST_DATABASE_FD: u32 = 3;
/// The notes of a binary lie within this many bytes of its start.
const HEADER_BYTES: u64 = 8192;

/// The device and inode number of a file, as two words of memory.
pub(crate) type FileId = [u64; 2];

/// The way in which a process learns device numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum DeviceView {
    /// From the kernel.
    #[default]
    Real,
    /// From the preloaded library.
    Constant,
    /// From the kernel, into structures that `databases` does not know.
    RealIn32Bits,
}

/// An open regular file that has a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenFile {
    /// The pid inside the sandbox.
    pub(crate) pid: i32,
    pub(crate) fd: u32,
    pub(crate) id: FileId,
    /// Its path, if that is text and lies on the root file system.
    #[serde(default)]
    path: Option<String>,
    #[serde(default)]
    is_no_database: bool,
    #[serde(default)]
    view: DeviceView,
}

/// Writes the numbers of the files that frozen processes hold beside the images.
pub(crate) fn save(host_pids: &[i32], images: &Path) -> Result<()> {
    let processes = Vec::from_iter(host_pids.iter().filter_map(|pid| read_process(*pid)));
    let init = processes.iter().find(|process| process.inside_pid == 1);
    let root = init.and_then(|init| fs::metadata(format!("/proc/{}/root", init.pid)).ok());
    let root_device = root.map(|root| root.dev());
    let found = Vec::from_iter(processes.iter().flat_map(|p| list_files(p, root_device)));
    if found.is_empty() {
        return Ok(());
    }
    let json = serde_json::to_vec(&found).context(|| "cannot encode the open files".into())?;
    write_atomically(&images.join(FILE), &json)
}

fn list_files(process: &Process, root_device: Option<u64>) -> Vec<OpenFile> {
    let thread = find_living_thread(process.pid);
    let mut view = None;
    let describe = |entry: fs::DirEntry| {
        let fd = entry.file_name().to_str()?.parse().ok()?;
        let file = fs::metadata(entry.path()).ok();
        let file = file.filter(|file| file.is_file() && file.nlink() > 0)?;
        let link = (Some(file.dev()) == root_device).then(|| fs::read_link(entry.path()));
        // Not by its header: a new database is empty, and an encrypted one has none.
        let may_be_database = fd >= FIRST_DATABASE_FD && file.len() % SMALLEST_PAGE == 0;
        Some(OpenFile {
            pid: process.inside_pid,
            fd,
            id: [file.dev(), file.ino()],
            path: link.and_then(|link| link.ok()?.into_os_string().into_string().ok()),
            is_no_database: !may_be_database,
            view: match may_be_database {
                true => *view.get_or_insert_with(|| find_device_view(thread)),
                false => DeviceView::Real,
            },
        })
    };
    let entries = fs::read_dir(format!("/proc/{thread}/fd"));
    let entries = entries.into_iter().flatten().flatten();
    entries.filter_map(describe).collect()
}

/// Reads the start of a process's binary.
pub(crate) fn read_header(pid: i32) -> io::Result<Vec<u8>> {
    let (binary, mut header) = (File::open(format!("/proc/{pid}/exe"))?, Vec::new());
    binary.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

pub(crate) fn is_go(header: &[u8]) -> bool {
    header.windows(8).any(|note| note == b"\x04\0\0\0Go\0\0")
}

fn find_device_view(pid: i32) -> DeviceView {
    let Ok(header) = read_header(pid) else {
        return DeviceView::Real;
    };
    if header.starts_with(b"\x7fELF\x01") {
        return DeviceView::RealIn32Bits;
    }
    // Go calls the kernel by itself, also where it has loaded the C library.
    let maps = read_lossy(format!("/proc/{pid}/maps"));
    if !is_go(&header) && maps.is_some_and(|maps| maps.contains(LIBRARY_NAME)) {
        return DeviceView::Constant;
    }
    DeviceView::Real
}

/// Compares the saved numbers with those in the new `root`, before the processes exist. Leaves a
/// warning in `bundle`, and returns the possible databases whose processes have stale numbers.
pub(crate) fn compare(images: &Path, root: &Path, bundle: &Path) -> Result<Vec<OpenFile>> {
    let path = images.join(FILE);
    if !path.exists() {
        return Ok(Vec::new());
    }
    let saved: Vec<OpenFile> = read_json(&path, MAX_FILE_BYTES)?;
    let root = open_path(root).context(|| "cannot open the sandbox's root".into())?;
    let (mut lost, mut stale) = (BTreeSet::new(), Vec::new());
    for file in saved {
        let now = file.path.as_ref().and_then(|path| read_id(&root, path));
        if file.has_lost_identity(now) {
            lost.extend(file.path.clone());
        }
        if file.is_stale_database(now) {
            stale.push(file);
        }
    }
    if !lost.is_empty() {
        write_atomically(&bundle.join(WARNING_FILE), describe_loss(&lost).as_bytes())?;
    }
    Ok(stale)
}

/// Reads the warning that the restore of a sandbox left.
pub(crate) fn read_warning(bundle: &Path) -> Option<String> {
    fs::read_to_string(bundle.join(WARNING_FILE)).ok()
}

fn read_id(root: &OwnedFd, path: &str) -> Option<FileId> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = rustix::fs::openat2(root, path, flags, Mode::empty(), resolve).ok()?;
    let file = File::from(file).metadata().ok()?;
    Some([file.dev(), file.ino()])
}

impl OpenFile {
    fn is_stale_database(&self, now: Option<FileId>) -> bool {
        let is_kept = now.is_some_and(|[device, inode]| {
            inode == self.id[1] && (device == self.id[0] || self.view == DeviceView::Constant)
        });
        !self.is_no_database && !is_kept
    }

    fn has_lost_identity(&self, now: Option<FileId>) -> bool {
        now.is_some_and(|[_, inode]| inode != self.id[1])
            || self.view == DeviceView::RealIn32Bits && self.is_stale_database(now)
    }
}

fn describe_loss(paths: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(paths.iter().take(MAX_NAMED_PATHS).map(|p| format!("{p:?}")));
    let more = match paths.len() - named.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!(
        "open files have other inode or device numbers than before: {}{more}; \
         restart programs that compare them",
        named.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_is_stale_unless_its_process_sees_the_old_numbers() {
        let judge = |view, now| {
            let file = OpenFile {
                pid: 2,
                fd: 3,
                id: [40, 12],
                path: Some("/db".into()),
                is_no_database: false,
                view,
            };
            (file.is_stale_database(now), file.has_lost_identity(now))
        };
        assert_eq!(judge(DeviceView::Constant, Some([41, 12])), (false, false));
        assert_eq!(judge(DeviceView::Constant, Some([40, 13])), (true, true));
        assert_eq!(judge(DeviceView::Constant, None), (true, false));
        assert_eq!(judge(DeviceView::Real, Some([40, 12])), (false, false));
        assert_eq!(judge(DeviceView::Real, Some([41, 12])), (true, false));
        assert_eq!(
            judge(DeviceView::RealIn32Bits, Some([41, 12])),
            (true, true)
        );
    }
}
