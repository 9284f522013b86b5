//! Refuses the dump of a group whose mounted volumes no restore could bring back. One member can
//! take the names of files and mounts away from another, so the check looks at all members.

use crate::checkpoint::frozen::sandbox::{FrozenSandbox, INIT_PID, strip_deleted};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;
use tidepool_scheduler_core::mountinfo;

/// A frozen member of a group that mounts volumes.
pub(crate) struct VolumeUser {
    pub(crate) service: String,
    pub(crate) pids: Vec<i32>,
    /// The paths at which a restore looks for its mounts. Each begins with [`VOLUMES_DIR`].
    pub(crate) sources: Vec<PathBuf>,
}

struct VolumeMount {
    /// Its present source, from [`VOLUMES_DIR`] on. The kernel marks a source without a name.
    source: PathBuf,
    point: PathBuf,
    is_read_only: bool,
}

pub(crate) fn check_shared_volumes(users: &[VolumeUser]) -> io::Result<()> {
    let mut holders: BTreeMap<PathBuf, &str> = BTreeMap::new();
    for user in users {
        let refuse = |what: String| io::Error::other(format!("service {}: {what}", user.service));
        let sandbox = FrozenSandbox::read(&user.pids)?;
        let mounts = list_volume_mounts(&fs::read(sandbox.proc_path(INIT_PID, "mountinfo")?)?);
        if let Some(mount) = find_lost_source(&mounts, &user.sources) {
            return Err(refuse(format!(
                "the source of its mount {} was replaced, moved or removed",
                mount.point.display()
            )));
        }
        for (pid, path) in list_lost_names(&sandbox)? {
            let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
            let Some(mount) = above.max_by_key(|mount| mount.point.as_os_str().len()) else {
                continue;
            };
            let rest = path.strip_prefix(&mount.point).unwrap_or(&path);
            let first = *holders
                .entry(mount.source.join(rest))
                .or_insert(&user.service);
            // CRIU makes such a file again for each member, under one temporary name.
            let obstacle = if mount.is_read_only {
                "lies in a read-only mount".to_owned()
            } else if first != user.service {
                format!("service {first} holds too")
            } else {
                continue;
            };
            return Err(refuse(format!(
                "{} holds {}, which has lost its name and {obstacle}; restart the process",
                sandbox.describe_process(pid),
                path.display()
            )));
        }
    }
    Ok(())
}

fn list_volume_mounts(table: &[u8]) -> Vec<VolumeMount> {
    let describe = |mount: mountinfo::Mount<'_>| {
        let root = PathBuf::from(OsString::from_vec(mountinfo::unescape(mount.root)));
        let source = PathBuf::from_iter(root.iter().skip_while(|part| *part != VOLUMES_DIR));
        (!source.as_os_str().is_empty()).then(|| VolumeMount {
            source,
            point: mount.path(),
            is_read_only: mount.options.starts_with(b"ro"),
        })
    };
    mountinfo::parse(table).filter_map(describe).collect()
}

/// A source that was missing at the start has no mount, and a program may add mounts of its own.
fn find_lost_source<'a>(mounts: &'a [VolumeMount], sources: &[PathBuf]) -> Option<&'a VolumeMount> {
    let is_mounted = |source: &PathBuf| mounts.iter().any(|mount| mount.source == *source);
    let stray = mounts.iter().find(|mount| !sources.contains(&mount.source));
    stray.filter(|_| !sources.iter().all(is_mounted))
}

/// Lists the former paths of the files that processes hold open, map, run or stand in.
fn list_lost_names(sandbox: &FrozenSandbox) -> io::Result<Vec<(i32, PathBuf)>> {
    let mut links =
        Vec::from_iter((sandbox.deleted.iter()).map(|d| (d.pid, format!("fd/{}", d.fd))));
    let mut held = Vec::new();
    for &pid in sandbox.pids.keys() {
        links.push((pid, "cwd".into()));
        let maps = fs::read(sandbox.proc_path(pid, "maps")?).unwrap_or_default();
        let paths = maps
            .split(|byte| *byte == b'\n')
            .filter_map(find_mapped_path);
        held.extend(
            paths
                .filter_map(strip_deleted)
                .map(|path| (pid, path.to_owned())),
        );
    }
    for (pid, link) in links {
        let target = fs::read_link(sandbox.proc_path(pid, &link)?).unwrap_or_default();
        held.extend(strip_deleted(&target).map(|path| (pid, path.to_owned())));
    }
    Ok(held)
}

/// No field of a line of `maps` before the path has a slash.
fn find_mapped_path(line: &[u8]) -> Option<&Path> {
    let start = line.iter().position(|byte| *byte == b'/')?;
    Some(Path::new(OsStr::from_bytes(&line[start..])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_lost_only_if_its_mount_shows_another_path() {
        let is_lost = |roots: &[&str]| {
            let line =
                |root: &&str| format!("9 8 7:1 /upper/{root} /app ro - ext4 /dev/loop1 rw\n");
            let mounts = list_volume_mounts(String::from_iter(roots.iter().map(line)).as_bytes());
            find_lost_source(&mounts, &[".volumes/v/a b".into()]).is_some()
        };
        assert!(!is_lost(&[".volumes/v/a\\040b", "other"]) && !is_lost(&[]));
        assert!(!is_lost(&[".volumes/v/a\\040b", ".volumes/v/a\\040b/own"]));
        assert!(is_lost(&[".volumes/v/a\\040b//deleted"]) && is_lost(&[".volumes/v/moved"]));
    }
}
