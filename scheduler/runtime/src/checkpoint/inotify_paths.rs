//! Paths of the files that processes watch by inotify.
//!
//! The kernel knows a watched file by its inode, and overlayfs cannot turn that back into a name.
//! CRIU searches for the name if it knows where to look, so `dump` gives it these paths.

use crate::error::{Context, Result};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Directory entries to look at. Beyond that CRIU reports by itself that it finds no name.
const MAX_ENTRIES: usize = 4_000_000;

/// A watched inode: the device as the kernel numbers it, and the inode number.
type Inode = (u64, u64);

/// Finds paths inside the sandbox at or below which CRIU should search for watched files.
/// A path that CRIU's configuration cannot express is replaced by its nearest plain ancestor. If
/// that is `/`, it is dropped, and CRIU may find no name.
pub(super) fn find(pids: &[i32], root: &Path) -> Result<Vec<PathBuf>> {
    let watched: BTreeSet<Inode> = pids.iter().flat_map(|pid| read_watches(*pid)).collect();
    if watched.is_empty() {
        return Ok(Vec::new());
    }
    find_below(root, watched)
}

fn read_watches(pid: i32) -> Vec<Inode> {
    let mut found = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten()
    {
        if !fs::read_link(entry.path()).is_ok_and(|l| l.as_os_str() == "anon_inode:inotify") {
            continue;
        }
        let Some(fd) = entry.file_name().to_str().map(str::to_owned) else {
            continue;
        };
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).unwrap_or_default();
        found.extend(info.lines().filter_map(parse_watch));
    }
    found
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

/// Converts a device number to the kernel's own encoding, which `fdinfo` shows.
fn kernel_device(dev: u64) -> u64 {
    (u64::from(libc::major(dev)) << 20) | u64::from(libc::minor(dev))
}

fn find_below(root: &Path, mut watched: BTreeSet<Inode>) -> Result<Vec<PathBuf>> {
    let cannot_search = || format!("cannot search {} for watched files", root.display());
    let top = fs::metadata(root).context(cannot_search)?;
    let device = kernel_device(top.dev());
    // CRIU finds the root by itself, and the walk below would search the whole tree for it.
    watched.remove(&(device, top.ino()));
    let mut paths = Vec::new();
    let watches_other_device = watched.iter().any(|(dev, _)| *dev != device);
    watched.retain(|(dev, _)| *dev == device);
    let mut dirs = vec![root.to_owned()];
    let mut seen = 0;
    while let Some(dir) = dirs.pop() {
        // An entry that vanishes meanwhile has no name to find.
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if watched.is_empty() || seen > MAX_ENTRIES {
                break;
            }
            seen += 1;
            let Ok(meta) = entry.metadata() else { continue };
            if watched.remove(&(kernel_device(meta.dev()), meta.ino()))
                && let Ok(inside) = entry.path().strip_prefix(root)
            {
                paths.push(nearest_plain_path(&Path::new("/").join(inside)));
            }
            if meta.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    if watches_other_device {
        // `/dev` and `/dev/shm` are file systems of their own: let CRIU search them.
        paths.push("/dev".into());
    }
    // CRIU searches the paths in order, each with everything below it: so put deep paths first.
    paths.retain(|p| p != Path::new("/"));
    paths.sort_by_cached_key(|p| (Reverse(p.components().count()), p.clone()));
    paths.dedup();
    Ok(paths)
}

/// Returns the path, or the nearest directory above it that CRIU's configuration can express.
fn nearest_plain_path(path: &Path) -> PathBuf {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"/._-+@".contains(b);
    let mut path = path;
    while !path.as_os_str().as_bytes().iter().all(plain) {
        let Some(parent) = path.parent() else { break };
        path = parent;
    }
    path.to_owned()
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
    fn watched_file_is_found_by_its_path_or_the_nearest_plain_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        for d in ["a/b", "c d/e"] {
            fs::create_dir_all(dir.path().join(d)).expect("made");
        }
        fs::write(dir.path().join("a/b/file"), "").expect("made");
        let inode = |p: &str| {
            let m = fs::metadata(dir.path().join(p)).expect("there");
            (kernel_device(m.dev()), m.ino())
        };
        let watched = BTreeSet::from([inode("a"), inode("a/b/file"), inode("c d/e")]);
        let found = find_below(dir.path(), watched).expect("searched");
        assert_eq!(found, vec![PathBuf::from("/a/b/file"), "/a".into()]);
        let found = find_below(dir.path(), BTreeSet::from([(1, 1)])).expect("searched");
        assert_eq!(found, vec![PathBuf::from("/dev")]);
    }
}
