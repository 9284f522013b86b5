//! Paths of the files that processes watch by inotify.
//!
//! The kernel knows a watched file by its inode, and overlayfs cannot turn that back into a name.
//! `survey` finds the names and gives them to CRIU as its cache of such searches. Unlike CRIU's
//! configuration, that file can hold any path.

use crate::checkpoint::frozen::sandbox::{FrozenSandbox, kernel_device};
use crate::checkpoint::images::format::{Image, Message};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Directory entries to look at. Beyond that CRIU reports by itself that it finds no name.
const MAX_ENTRIES: usize = 4_000_000;
/// The cache in CRIU's work directory, and its magic numbers.
const CACHE: &str = "irmap-cache";
const CACHE_MAGIC: [u32; 2] = [0x5510_5940, 0x5700_4059];

/// The cache of the last dump, beside the work directory.
const LAST_CACHE: &str = "watched-paths";

/// A watched inode: the device as the kernel numbers it, and the inode number.
pub(crate) type Inode = (u64, u64);

/// Writes the paths of watched files into CRIU's work directory, and returns lines for its
/// configuration. `root` is the host's path of the sandbox's root; `known` has the paths that no
/// search would find, such as those of removed directories.
pub(crate) fn write_cache(
    sandbox: &FrozenSandbox,
    root: &Path,
    known: &BTreeMap<Inode, PathBuf>,
    work: &Path,
) -> io::Result<&'static str> {
    let mut watched = BTreeSet::new();
    for inotify in &sandbox.inotifies {
        let info = sandbox.read_fdinfo(*inotify)?;
        watched.extend(info.lines().filter_map(parse_watch));
    }
    let last = work.with_file_name(LAST_CACHE);
    if watched.is_empty() {
        // A list that stays causes only needless dumps.
        let _ = fs::remove_file(last);
        return Ok("");
    }
    let device = kernel_device(fs::metadata(root)?.dev());
    let watches_other_device = watched.iter().any(|(dev, _)| *dev != device);
    watched.retain(|inode| inode.0 == device && !known.contains_key(inode));
    let mut paths = find_at_last_paths(sandbox, &last, &mut watched);
    paths.extend(find_below(root, watched)?);
    let entries = paths.iter().chain(known).map(|((device, inode), path)| {
        let mut entry = Message::from_numbers(&[(1, *device), (2, *inode)]);
        entry.set_bytes(3, path.as_os_str().as_bytes());
        entry
    });
    let cache = Image {
        magic: CACHE_MAGIC,
        entries: entries.collect(),
    };
    let cache = cache.encode();
    if !fs::read(&last).is_ok_and(|old| old == cache) {
        fs::write(&last, &cache)?;
    }
    fs::write(work.join(CACHE), cache)?;
    // `/dev` and `/dev/shm` are file systems of their own: let CRIU search them.
    Ok(if watches_other_device {
        "irmap-scan-path /dev\n"
    } else {
        ""
    })
}

/// Lists the paths at which a restore of the last dump looks for watched files.
pub(crate) fn list_watched_paths(bundle: &Path) -> io::Result<Vec<PathBuf>> {
    let cache = match fs::read(bundle.join(LAST_CACHE)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => Image::decode(&read?, usize::MAX)?,
    };
    let paths = cache.entries.iter().map(|entry| entry.bytes(3));
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

/// Discards the events that the host's own work on files has caused in a restored sandbox.
pub(crate) fn discard_events(sandbox: &FrozenSandbox) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    for inotify in &sandbox.inotifies {
        let mut queue = fs::File::from(sandbox.duplicate(*inotify)?);
        let mut waiting = rustix::io::ioctl_fionread(&queue)?;
        while waiting > 0 {
            waiting = waiting.saturating_sub(queue.read(&mut buffer)?.max(1) as u64);
        }
    }
    Ok(())
}

/// Parses a line like `inotify wd:1 ino:9e7e sdev:800013 mask:...`, all in hexadecimal.
fn parse_watch(line: &str) -> Option<Inode> {
    let fields = line.strip_prefix("inotify ")?;
    let hex = |name: &str| {
        let value = fields.split(' ').find_map(|f| f.strip_prefix(name))?;
        u64::from_str_radix(value, 16).ok()
    };
    Some((hex("sdev:")?, hex("ino:")?))
}

/// Takes the files out of `watched` that still have their path of the last dump. A search of the
/// whole root can take seconds.
fn find_at_last_paths(
    sandbox: &FrozenSandbox,
    last: &Path,
    watched: &mut BTreeSet<Inode>,
) -> BTreeMap<Inode, PathBuf> {
    let last = fs::read(last).and_then(|bytes| Image::decode(&bytes, usize::MAX));
    let mut paths = BTreeMap::new();
    for entry in last.map(|image| image.entries).unwrap_or_default() {
        let path = Path::new(OsStr::from_bytes(entry.bytes(3)));
        if let Ok(status) = sandbox.stat(path)
            && status.st_mode & libc::S_IFMT != libc::S_IFLNK
            && let inode = (kernel_device(status.st_dev), status.st_ino)
            && watched.remove(&inode)
        {
            paths.insert(inode, path.to_owned());
        }
    }
    paths
}

/// Finds the paths inside the sandbox of watched files.
fn find_below(root: &Path, mut watched: BTreeSet<Inode>) -> io::Result<BTreeMap<Inode, PathBuf>> {
    let mut paths = BTreeMap::new();
    let top = fs::metadata(root)?;
    let top = (kernel_device(top.dev()), top.ino());
    if watched.remove(&top) {
        paths.insert(top, "/.".into());
    }
    let mut dirs = vec![root.to_owned()];
    let mut seen = 0;
    while let Some(dir) = dirs.pop() {
        // An entry that vanishes meanwhile has no name to find.
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if watched.is_empty() || seen > MAX_ENTRIES {
                return Ok(paths);
            }
            seen += 1;
            let Ok(meta) = entry.metadata() else { continue };
            let inode = (kernel_device(meta.dev()), meta.ino());
            if watched.remove(&inode)
                && let Ok(inside) = entry.path().strip_prefix(root)
            {
                let path = Path::new("/").join(inside);
                // CRIU would watch the link's target after a restore, or fail if there is none.
                if meta.is_symlink() {
                    return Err(io::Error::other(format!(
                        "a process watches the symbolic link {} itself; let it watch the directory",
                        path.display()
                    )));
                }
                paths.insert(inode, path);
            }
            if meta.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inotify_watch_is_parsed_from_fdinfo() {
        let line = "inotify wd:3 ino:9e7e sdev:800013 mask:800afce ignored_mask:0 fhandle-bytes:8 fhandle-type:1";
        assert_eq!(parse_watch(line), Some((0x80_0013, 0x9e7e)));
        assert_eq!(parse_watch("pos:\t0"), None);
        assert_eq!(kernel_device(libc::makedev(8, 0x13)), 0x80_0013);
    }

    #[test]
    fn watched_file_is_found_by_its_path_and_a_watched_link_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        for d in ["a/b", "c d/e"] {
            fs::create_dir_all(dir.path().join(d)).expect("made");
        }
        fs::write(dir.path().join("a/b/file"), "").expect("made");
        std::os::unix::fs::symlink("a", dir.path().join("link")).expect("made");
        let inode = |p: &str| {
            let m = fs::symlink_metadata(dir.path().join(p)).expect("there");
            (kernel_device(m.dev()), m.ino())
        };
        let paths = ["a", "a/b/file", "c d/e"];
        let found = find_below(dir.path(), paths.map(inode).into()).expect("searched");
        let expected = paths.map(|p| (inode(p), Path::new("/").join(p)));
        assert_eq!(found, expected.into());
        assert!(find_below(dir.path(), [inode("link")].into()).is_err());
    }
}
