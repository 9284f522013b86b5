//! The mounts of a group's volumes in one member, and the files there that have lost their names.
//!
//! Other members can take names away, and can hold the same files. So CRIU leaves such files out,
//! and its images name a temporary file for each. `shared_volumes` makes these for the whole group:
//! see `docs/design/92-groups.md`.

use super::inotify_paths::Inode;
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, INIT_PID, kernel_device, strip_deleted};
use crate::checkpoint::images::edits::{Edit, Images, file, regular};
use crate::processes::read_lossy;
use rustix::fs::{AtFlags, CWD, FileType, Stat, StatxFlags};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;
use tidepool_scheduler_core::mountinfo;

/// The kernel's mark on the source of a mount that has lost its name.
const LOST_SOURCE: &[u8] = b"//deleted";
/// The tag of that mark in `mnt_entry`.
const MOUNT_IS_DELETED: u32 = 16;

pub(crate) struct VolumeMount {
    pub(crate) id: u64,
    /// Its present or last source, from [`VOLUMES_DIR`] on.
    pub(crate) source: PathBuf,
    pub(crate) has_lost_source: bool,
    pub(crate) point: PathBuf,
    pub(crate) is_read_only: bool,
}

/// A file or directory that processes hold through one mount, where no path leads to it any more.
pub(crate) struct LostFile {
    /// The index of the mount.
    pub(crate) mount: usize,
    pub(crate) status: Stat,
    /// A path by which the host reaches it.
    pub(crate) link: PathBuf,
    /// Its last path below the mount point. `None` if it has moved out of the mount's directory.
    pub(crate) below: Option<PathBuf>,
    pub(crate) pid: i32,
}

#[derive(Default)]
pub(crate) struct MountedVolumes {
    pub(crate) mounts: Vec<VolumeMount>,
    pub(crate) lost: Vec<LostFile>,
}

impl LostFile {
    /// CRIU keeps the other kinds of files, as far as it can.
    pub(crate) fn is_made_by_host(&self) -> bool {
        let kind = FileType::from_raw_mode(self.status.st_mode);
        kind.is_file() || (kind.is_dir() && self.status.st_nlink == 0)
    }

    /// Returns the name of its temporary file, or `None` if it is the source of its mount.
    pub(crate) fn name_stand_in(&self, mount: &VolumeMount) -> Option<String> {
        let is_source = self.below.as_deref() == Some(Path::new(""));
        (!is_source).then(|| format!(".tidepool-lost-{}-{}", mount.id, self.status.st_ino))
    }
}

impl MountedVolumes {
    /// `disk` is any path on the group's disk.
    pub(crate) fn find(sandbox: &FrozenSandbox, disk: &Path) -> io::Result<Self> {
        let table = fs::read(sandbox.proc_path(INIT_PID, "mountinfo")?)?;
        let mounts = list_mounts(&table, rustix::fs::stat(disk)?.st_dev);
        let mut lost = BTreeMap::new();
        let pids = sandbox.pids.keys().filter(|_| !mounts.is_empty());
        for (pid, link) in pids.flat_map(|pid| list_suspects(sandbox, *pid)) {
            let link = sandbox.proc_path(pid, &link)?;
            if let Some(file) = examine_link(sandbox, &mounts, pid, link)? {
                lost.entry((file.mount, file.status.st_ino)).or_insert(file);
            }
        }
        let lost = lost.into_values().collect();
        Ok(Self { mounts, lost })
    }

    pub(crate) fn has_lost_names(&self) -> bool {
        !self.lost.is_empty() || self.mounts.iter().any(|mount| mount.has_lost_source)
    }

    pub(crate) fn refuse_moved_dirs(&self, sandbox: &FrozenSandbox) -> io::Result<()> {
        let is_dir = |file: &LostFile| FileType::from_raw_mode(file.status.st_mode).is_dir();
        match (self.lost.iter()).find(|file| is_dir(file) && !file.is_made_by_host()) {
            None => Ok(()),
            Some(file) => Err(io::Error::other(format!(
                "{} holds a directory that has moved out of the mount {:?}; restart that process",
                sandbox.describe_process(file.pid),
                self.mounts[file.mount].point
            ))),
        }
    }

    /// Returns the mount points by the inodes of their sources. CRIU finds no name for a watched
    /// source that is a single file, or that has lost its name.
    pub(crate) fn list_sources(&self, sandbox: &FrozenSandbox) -> BTreeMap<Inode, PathBuf> {
        let describe = |mount: &VolumeMount| {
            let status = sandbox.stat(&mount.point).ok()?;
            Some((
                (kernel_device(status.st_dev), status.st_ino),
                mount.point.clone(),
            ))
        };
        self.mounts.iter().filter_map(describe).collect()
    }

    /// Lists the paths of the temporary files inside, by CRIU's names of the lost files.
    fn list_stand_ins(&self) -> BTreeMap<String, PathBuf> {
        let describe = |file: &LostFile| {
            let mount = &self.mounts[file.mount];
            let mut path = mount.point.clone();
            path.extend(file.name_stand_in(mount));
            (
                format!("file[{:x}:{:x}]", mount.id, file.status.st_ino),
                path,
            )
        };
        let made = self.lost.iter().filter(|file| file.is_made_by_host());
        made.map(describe).collect()
    }

    /// Returns the lines of CRIU's configuration for the lost files.
    pub(crate) fn build_config(&self) -> String {
        let names = self.list_stand_ins().into_keys();
        names.map(|name| format!("external {name}\n")).collect()
    }

    /// Rewrites the images in `dir`, so that a restore opens the temporary files.
    pub(crate) fn redirect_files(&self, dir: &Path) -> io::Result<()> {
        let paths = self.list_stand_ins();
        if paths.is_empty() {
            return Ok(());
        }
        let mut images = Images::new(dir);
        images.edit_files(file::REGULAR, |_, entry| {
            if let Some(path) = paths.get(&*String::from_utf8_lossy(entry.bytes(regular::NAME))) {
                entry.set_bytes(regular::NAME, path.as_os_str().as_bytes());
                entry.remove(regular::IS_EXTERNAL);
                // Another member may write to it after this dump.
                entry.remove(regular::SIZE);
            }
            Ok(())
        })?;
        images.save_files()
    }
}

/// Keeps CRIU from making an empty file in place of the source that the host gives a mount.
pub(crate) fn edit_images(images: &mut Images) -> io::Result<()> {
    let name = images.name_mounts()?;
    let mut mounts = images.read(&name)?;
    for mount in &mut mounts.entries {
        mount.remove(MOUNT_IS_DELETED);
    }
    images.insert(name, Edit::Content(mounts));
    Ok(())
}

fn list_mounts(table: &[u8], device: u64) -> Vec<VolumeMount> {
    let device = format!("{}:{}", libc::major(device), libc::minor(device));
    let describe = |line: &[u8]| {
        let mount = mountinfo::parse(line).find(|mount| mount.device == device.as_bytes())?;
        let id = line.split(|byte| *byte == b' ').next()?;
        let root = mountinfo::unescape(mount.root.strip_suffix(LOST_SOURCE).unwrap_or(mount.root));
        let root = PathBuf::from(OsString::from_vec(root));
        let source = PathBuf::from_iter(root.iter().skip_while(|part| *part != VOLUMES_DIR));
        source.file_name()?;
        Some(VolumeMount {
            id: str::from_utf8(id).ok()?.parse().ok()?,
            source,
            has_lost_source: mount.root.ends_with(LOST_SOURCE),
            point: mount.path(),
            is_read_only: mount.options.starts_with(b"ro"),
        })
    };
    (table.split(|byte| *byte == b'\n').filter_map(describe)).collect()
}

/// Lists the links in a process's directory of `/proc` that may lead to a lost file. The kernel
/// shows the path `/` for a file that has moved out of its mount.
fn list_suspects(sandbox: &FrozenSandbox, pid: i32) -> Vec<(i32, String)> {
    let open = sandbox.deleted.iter().chain(&sandbox.at_root);
    let open = open.filter(|open| open.pid == pid);
    let mut links = Vec::from_iter(open.map(|open| format!("fd/{}", open.fd)));
    links.extend(["cwd", "root", "exe"].map(String::from));
    let maps = sandbox.proc_path(pid, "maps").ok().and_then(read_lossy);
    for line in maps.unwrap_or_default().lines() {
        if (line.ends_with(" (deleted)") || line.ends_with(" /"))
            && let Some((start, end)) = line.split(' ').next().and_then(|r| r.split_once('-'))
        {
            let [start, end] = [start, end].map(|address| address.trim_start_matches('0'));
            links.push(format!("map_files/{start}-{end}"));
        }
    }
    links.into_iter().map(|link| (pid, link)).collect()
}

fn examine_link(
    sandbox: &FrozenSandbox,
    mounts: &[VolumeMount],
    pid: i32,
    link: PathBuf,
) -> io::Result<Option<LostFile>> {
    // A zombie has no such links.
    let path = fs::read_link(&link).unwrap_or_default();
    let last_path = strip_deleted(&path).unwrap_or(&path);
    if last_path == path && path != Path::new("/") {
        return Ok(None);
    }
    let id = rustix::fs::statx(CWD, &link, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id;
    let Some(mount) = mounts.iter().position(|mount| mount.id == id) else {
        return Ok(None);
    };
    let status = rustix::fs::stat(&link)?;
    // A name can end like the kernel's mark.
    let found = sandbox.stat(&path);
    if found.is_ok_and(|found| (found.st_dev, found.st_ino) == (status.st_dev, status.st_ino)) {
        return Ok(None);
    }
    let below = last_path.strip_prefix(&mounts[mount].point);
    Ok(Some(LostFile {
        mount,
        status,
        link,
        below: below.ok().map(Path::to_owned),
        pid,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_of_volumes_are_told_by_their_disk_and_their_source() {
        let table = b"9 8 7:1 /upper/.volumes/v/a\\040b//deleted /app ro - ext4 /dev/loop1 rw\n\
                      10 8 8:1 /home/.volumes/v /lent rw - ext4 /dev/sda1 rw\n\
                      11 8 7:1 /upper/other /other rw - ext4 /dev/loop1 rw\n";
        let mounts = list_mounts(table, libc::makedev(7, 1));
        let [mount] = &mounts[..] else {
            panic!("{} mounts", mounts.len())
        };
        assert_eq!((mount.id, &*mount.source), (9, ".volumes/v/a b".as_ref()));
        assert!(mount.has_lost_source && mount.is_read_only);
    }
}
