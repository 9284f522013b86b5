//! The mounts at `/sys/fs/cgroup` and their open files, which depend on the host.
//!
//! `survey` takes them out of a dump, and `apply` puts those of the restoring host in. See
//! `docs/design/47-visible-limits.md`.

use crate::checkpoint::criu::external_mounts::ContainerMounts;
use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, open_inside};
use crate::checkpoint::images::edits::{Edit, Images, file, ghost, regular, remap};
use crate::checkpoint::images::format::{COMMON_MAGIC, Image, Message};
use crate::checkpoint::repairs::processes::programs_at_risk;
use crate::container::cgroup_view::{CGROUP_ROOT, CgroupMount};
use crate::files::read_json;
use rustix::fs::{FileType, OFlags};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The file beside the images; absent if no process holds a file of the cgroup.
const FILE: &str = "cgroup-files.json";
const MAX_FILE_BYTES: u64 = 64 << 20;
const MAX_CONTENT_BYTES: u64 = 8 << 10;
/// Every host has this file, epoll accepts it, and no program takes its text for a limit.
const PLACEHOLDER: &str = "/proc/version";
/// Tags of `mnt_entry`.
const MOUNT_ID: u32 = 2;
const MOUNT_DEVICE: u32 = 3;
const MOUNT_PARENT: u32 = 4;
const MOUNT_POINT: u32 = 7;
const MOUNT_EXTERNAL_KEY: u32 = 18;
/// The tags from an inotify instance to the path of one of its watches.
const WATCHES: u32 = 5;
const WATCH_HANDLE: u32 = 7;
const HANDLE_PATH: u32 = 4;

/// A file or directory of the cgroup that processes hold.
#[derive(Default, Serialize, Deserialize)]
struct CgroupFile {
    /// Its open files in the images.
    ids: BTreeSet<u64>,
    is_dir: bool,
    /// Its text, if a plain file can replace it.
    content: Option<String>,
}

type CgroupFiles = BTreeMap<PathBuf, CgroupFile>;

/// The image with the mounts of a sandbox.
struct MountImage {
    name: String,
    image: Image,
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(std::ffi::OsStr::from_bytes(bytes))
}

/// Rewrites the images in `dir` as those of a sandbox without these mounts.
pub(crate) fn remove_from_dump(sandbox: &FrozenSandbox, dir: &Path) -> io::Result<()> {
    let (mut images, mut mounts) = (Images::new(dir), MountImage::read(dir)?);
    refuse_watches(sandbox, &images)?;
    let entries = &mut mounts.image.entries;
    entries.retain(|mount| !as_path(mount.bytes(MOUNT_POINT)).starts_with(CGROUP_ROOT));
    fs::write(dir.join(&mounts.name), mounts.image.encode())?;
    let mut held = CgroupFiles::new();
    for (id, entry) in images.read_files(file::REGULAR)? {
        let path = as_path(entry.bytes(regular::NAME));
        if path.starts_with(CGROUP_ROOT) {
            held.entry(path.to_owned()).or_default().ids.insert(id);
        }
    }
    if held.is_empty() {
        return Ok(());
    }
    let mut paths = BTreeMap::new();
    for (path, file) in &mut held {
        let status = sandbox.stat(path)?;
        file.is_dir = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
        if sandbox.find_watches(&status)?.is_empty() {
            let opened = open_inside(&sandbox.root, path, OFlags::RDONLY).map(File::from);
            let read = opened.and_then(|file| io::read_to_string(file.take(MAX_CONTENT_BYTES)));
            file.content = read.ok();
        }
        let other = if file.is_dir {
            CGROUP_ROOT
        } else {
            PLACEHOLDER
        };
        paths.extend(file.ids.iter().map(|id| (*id, other.into())));
    }
    mounts.redirect_files(&paths, &mut images)?;
    images.save_files()?;
    fs::write(dir.join(FILE), serde_json::to_vec(&held)?)
}

fn refuse_watches(sandbox: &FrozenSandbox, images: &Images) -> io::Result<()> {
    if sandbox.inotifies.is_empty() {
        return Ok(());
    }
    for inotify in images.read_files(file::INOTIFY)?.values() {
        for watch in inotify.messages(WATCHES)? {
            let path =
                Path::new("/").join(as_path(watch.message(WATCH_HANDLE)?.bytes(HANDLE_PATH)));
            if path.starts_with(CGROUP_ROOT) {
                return Err(io::Error::other(format!(
                    "a process watches {} with inotify, and another host may lack that file; \
                     end the watch",
                    path.display()
                )));
            }
        }
    }
    Ok(())
}

/// Adds this host's mounts to the images, and leads the open files there.
pub(crate) fn edit_images(target: &CriuTarget, images: &mut Images) -> io::Result<()> {
    let config = ContainerMounts::read(&target.bundle).map_err(io::Error::other)?;
    let (own, mut mounts) = (config.list_cgroups(), MountImage::read(&target.images)?);
    for mount in &own {
        mounts.add(&mount.point)?;
    }
    if images.contains(FILE) {
        let held = read_json(&target.images.join(FILE), MAX_FILE_BYTES);
        let held: CgroupFiles = held.map_err(io::Error::other)?;
        let (mut paths, mut missing) = (BTreeMap::new(), Vec::new());
        for (path, file) in held {
            let path = match find_on_host(&own, &path) {
                Some(path) => path,
                None => {
                    missing.push(format!("{path:?}"));
                    add_substitute(&file, images)?
                }
            };
            paths.extend(file.ids.iter().map(|id| (*id, path.clone())));
        }
        mounts.redirect_files(&paths, images)?;
        programs_at_risk::note_missing_cgroup_files(&target.bundle, &missing)?;
    }
    images.insert(mounts.name, Edit::Content(mounts.image));
    Ok(())
}

/// Returns the path without links under which these mounts have a file.
fn find_on_host(mounts: &[CgroupMount], path: &Path) -> Option<PathBuf> {
    let mut parts = path.strip_prefix(CGROUP_ROOT).ok()?.iter();
    let first = parts.next().unwrap_or_default();
    let first = fs::read_link(mounts.first()?.source.join(first)).unwrap_or_else(|_| first.into());
    let mut path = PathBuf::from(CGROUP_ROOT);
    path.extend(first.iter().chain(parts));
    let mount = mounts.iter().rfind(|m| path.starts_with(&m.point))?;
    let outside = mount.source.join(path.strip_prefix(&mount.point).ok()?);
    outside.exists().then_some(path)
}

/// Returns the path for a file that this host lacks: a removed file with its text, if possible.
fn add_substitute(file: &CgroupFile, images: &mut Images) -> io::Result<PathBuf> {
    let Some(content) = &file.content else {
        return Ok(if file.is_dir {
            CGROUP_ROOT
        } else {
            PLACEHOLDER
        }
        .into());
    };
    let mut remaps = images.read_remaps()?;
    let targets = remaps.iter().map(|entry| entry.number(remap::TARGET));
    let id = targets.max().unwrap_or_default() + 1;
    remaps.extend(file.ids.iter().map(|open| {
        Message::from_numbers(&[
            (remap::FILE_ID, *open),
            (remap::TARGET, id),
            (remap::KIND, remap::KIND_GHOST),
        ])
    }));
    images.replace_remaps(remaps);
    let mode = u64::from(libc::S_IFREG | 0o444);
    let head = Message::from_numbers(&[(ghost::USER, 0), (ghost::GROUP, 0), (ghost::MODE, mode)]);
    let head = Image {
        magic: [COMMON_MAGIC, ghost::MAGIC],
        entries: vec![head],
    };
    let bytes = [&head.encode(), content.as_bytes()].concat();
    images.insert(ghost::name(id), Edit::Bytes(bytes));
    Ok(format!("/dev/.cgroup-file-{id}").into())
}

impl MountImage {
    fn read(dir: &Path) -> io::Result<Self> {
        let images = Images::new(dir);
        let name = images.name_mounts()?;
        let image = images.read(&name)?;
        Ok(Self { name, image })
    }

    /// Finds the mount on which a path lies.
    fn find_mount(&self, path: &Path) -> io::Result<&Message> {
        let all = self.image.entries.iter();
        let above = all.filter(|mount| path.starts_with(as_path(mount.bytes(MOUNT_POINT))));
        let nearest = above.max_by_key(|mount| mount.bytes(MOUNT_POINT).len());
        nearest.ok_or_else(|| io::Error::other("the process images have no root mount"))
    }

    /// Adds an external mount with the flags of its parent, which are those of `/sys`.
    fn add(&mut self, point: &Path) -> io::Result<()> {
        let mut mount = self.find_mount(point)?.clone();
        mount.set_number(MOUNT_PARENT, mount.number(MOUNT_ID));
        let find_free = |tag| {
            let taken = self.image.entries.iter().map(|other| other.number(tag));
            taken.max().unwrap_or_default() + 1
        };
        // The root's parent is not listed, and may have the highest id: the kernel reuses them.
        mount.set_number(MOUNT_ID, find_free(MOUNT_ID).max(find_free(MOUNT_PARENT)));
        // CRIU takes mounts of one device for copies of each other.
        mount.set_number(MOUNT_DEVICE, find_free(MOUNT_DEVICE));
        for tag in [MOUNT_POINT, MOUNT_EXTERNAL_KEY] {
            mount.set_bytes(tag, point.as_os_str().as_bytes());
        }
        self.image.entries.push(mount);
        Ok(())
    }

    /// Gives open files other paths, by their ids.
    fn redirect_files(
        &self,
        paths: &BTreeMap<u64, PathBuf>,
        images: &mut Images,
    ) -> io::Result<()> {
        images.edit_files(file::REGULAR, |id, entry| {
            if let Some(path) = paths.get(&id) {
                entry.set_bytes(regular::NAME, path.as_os_str().as_bytes());
                entry.set_number(regular::MOUNT, self.find_mount(path)?.number(MOUNT_ID) << 1);
                entry.remove(regular::SIZE);
                entry.remove(regular::MODE);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_mount_does_not_become_the_parent_of_the_root() {
        let mut root = Message::from_numbers(&[(MOUNT_ID, 7), (MOUNT_PARENT, 8)]);
        root.set_bytes(MOUNT_POINT, b"/");
        let image = Image {
            magic: [0; 2],
            entries: vec![root],
        };
        let mut mounts = MountImage {
            name: String::new(),
            image,
        };
        mounts.add(CGROUP_ROOT.as_ref()).unwrap();
        let added = &mounts.image.entries[1];
        assert_eq!(
            [MOUNT_ID, MOUNT_PARENT].map(|tag| added.number(tag)),
            [9, 7]
        );
    }
}
