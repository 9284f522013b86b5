//! The mounts of a container that CRIU must leave to the host, for `dump` and `direct_restore`.
//!
//! Their names in the images are those that the OCI runtime gives them: older hosts restore by it.

use super::rpc::{ExternalMount, encode_path};
use crate::checkpoint::frozen::sandbox::{open_path, own_link, strip_deleted};
use crate::container::cgroup_view::{CGROUP_ROOT, CgroupMount};
use crate::error::{Context, Result};
use crate::files::read_json;
use rustix::fs::{
    FileType, Mode, OFlags, ResolveFlags, fstat, mkdirat, mknodat, openat2, readlinkat,
};
use rustix::io::Errno;
use serde::Deserialize;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const MAX_CONFIG_BYTES: u64 = 4 << 20;
/// The most missing entries and dangling links on the way to a mount point.
const MAX_STEPS: u32 = 255;
/// The devices that the OCI runtime mounts from the host, since a user namespace cannot make any.
const DEVICES: [&str; 6] = [
    NULL_DEVICE,
    "/dev/random",
    "/dev/full",
    "/dev/tty",
    "/dev/zero",
    "/dev/urandom",
];
/// It also covers masked files.
const NULL_DEVICE: &str = "/dev/null";

/// The mounts in a container's `config.json`.
#[derive(Deserialize)]
pub(crate) struct ContainerMounts {
    mounts: Vec<Mount>,
    linux: Linux,
}

#[derive(Deserialize)]
struct Mount {
    destination: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    source: PathBuf,
}

#[derive(Deserialize)]
struct Linux {
    #[serde(default, rename = "maskedPaths")]
    masked: Vec<PathBuf>,
}

impl ContainerMounts {
    pub(crate) fn read(bundle: &Path) -> Result<Self> {
        read_json(&bundle.join("config.json"), MAX_CONFIG_BYTES)
    }

    /// Lists the mount points of one kind of file system.
    pub(crate) fn list(&self, kind: &str) -> impl Iterator<Item = &Path> {
        let of_kind = self.mounts.iter().filter(move |mount| mount.kind == kind);
        of_kind.map(|mount| mount.destination.as_path())
    }

    /// Lists the mounts that show the sandbox its cgroup, the outermost first.
    pub(crate) fn list_cgroups(&self) -> Vec<CgroupMount> {
        let below = (self.mounts.iter()).filter(|m| m.destination.starts_with(CGROUP_ROOT));
        let describe = |mount: &Mount| CgroupMount {
            source: mount.source.clone(),
            point: mount.destination.clone(),
        };
        below.map(describe).collect()
    }

    /// Lists the external mounts for a dump, with the `further` mount points. `root` is the root
    /// directory of init.
    pub(crate) fn list_external<'a>(
        &self,
        root: &OwnedFd,
        further: impl Iterator<Item = &'a Path>,
    ) -> Vec<ExternalMount> {
        let name = |point: &Path, name: &Path| ExternalMount {
            key: encode_path(point),
            value: encode_path(name),
        };
        let mut external = Vec::from_iter(further.map(|point| name(point, point)));
        for path in self.list("bind").chain(DEVICES.map(Path::new)) {
            let point = find_real_path(root, path);
            let point = point.as_deref().unwrap_or(path);
            let point = strip_deleted(point).unwrap_or(point);
            external.push(name(point, point));
        }
        for path in &self.linux.masked {
            let status = open_in_root(root, path).and_then(|file| fstat(file).ok());
            if status.is_some_and(|s| FileType::from_raw_mode(s.st_mode) != FileType::Directory) {
                external.push(name(path, Path::new(NULL_DEVICE)));
            }
        }
        external
    }

    /// Lists the external mounts for a restore into `root`, and makes missing mount points.
    pub(crate) fn prepare_sources(&self, root: &Path) -> Result<Vec<ExternalMount>> {
        let name = |name: &Path, source: &Path| ExternalMount {
            key: encode_path(name),
            value: encode_path(source),
        };
        let mut sources = Vec::from_iter(DEVICES.map(|d| name(d.as_ref(), d.as_ref())));
        // The bind mounts so far, each with its mount point without links.
        let mut bound: Vec<(&Mount, PathBuf)> = Vec::new();
        for mount in &self.mounts {
            let (path, is_bind) = (mount.destination.as_path(), mount.kind == "bind");
            // These lie on other mounts, which bring their mount points along.
            let is_below = |top| path.parent().is_some_and(|p| p.starts_with(top));
            let point = if ["/dev", "/proc", "/sys"].into_iter().any(is_below) {
                path.to_owned()
            } else {
                let outer = bound.iter().rev().find_map(|(outer, point)| {
                    let rest = path.strip_prefix(&outer.destination).ok()?;
                    Some((outer.source.as_path(), point.as_path(), rest))
                });
                let (top, above, rest) = outer.unwrap_or((root, Path::new("/"), path));
                let made = make_mount_point(top, rest, !is_bind || mount.source.is_dir());
                let made = made.context(|| format!("cannot make the mount point {path:?}"))?;
                above.iter().chain(&made).collect()
            };
            bound.extend(is_bind.then_some((mount, point)));
        }
        sources.extend(bound.iter().map(|(bind, point)| name(point, &bind.source)));
        Ok(sources)
    }
}

/// Makes `path` below `top` unless it exists. Returns it without links, relative to `top`.
fn make_mount_point(top: &Path, path: &Path, is_dir: bool) -> io::Result<PathBuf> {
    if path.as_os_str().is_empty() {
        return Ok(PathBuf::new());
    }
    let (top, path) = (open_path(top)?, Path::new("/").join(path));
    let mut steps_left = MAX_STEPS;
    make_in_root(&top, &path, is_dir, &mut steps_left)?;
    let found = find_real_path(&top, &path).ok_or(Errno::NOENT)?;
    let inside = found.strip_prefix(fs::read_link(own_link(&top))?);
    inside.map(Path::to_owned).map_err(io::Error::other)
}

/// Makes a directory or an empty file with all above it. A dangling link gets its target.
fn make_in_root(root: &OwnedFd, path: &Path, is_dir: bool, steps_left: &mut u32) -> io::Result<()> {
    if open_in_root(root, path).is_some() {
        return Ok(());
    }
    *steps_left = steps_left.checked_sub(1).ok_or(Errno::LOOP)?;
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::NOENT)?;
    make_in_root(root, parent, true, steps_left)?;
    let dir = open_in_root(root, parent).ok_or(Errno::NOENT)?;
    if let Ok(target) = readlinkat(&dir, name, Vec::new()) {
        let target = parent.join(OsStr::from_bytes(target.as_bytes()));
        return make_in_root(root, &target, is_dir, steps_left);
    }
    let mode = Mode::from_raw_mode(0o755);
    let made = if is_dir {
        mkdirat(&dir, name, mode)
    } else {
        mknodat(&dir, name, FileType::RegularFile, mode, 0)
    };
    match made {
        // Forks share the directories of the host.
        Err(Errno::EXIST) => Ok(()),
        made => Ok(made?),
    }
}

/// Returns the path without links, as the kernel shows it to the host.
fn find_real_path(root: &OwnedFd, path: &Path) -> Option<PathBuf> {
    let file = open_in_root(root, path)?;
    fs::read_link(own_link(&file)).ok()
}

/// Follows links as the sandbox would.
fn open_in_root(root: &OwnedFd, path: &Path) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    // The kernel asks for a retry if anything on the host was mounted or renamed during a `..`.
    let tries = (0..16).map(|_| openat2(root, path, flags, Mode::empty(), resolve));
    let mut tries = tries.skip_while(|result| matches!(result, Err(Errno::AGAIN)));
    tries.next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_named_without_links() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("real")).unwrap();
        std::os::unix::fs::symlink("/real", dir.path().join("link")).unwrap();
        let config = r#"{"linux": {},
            "mounts": [{"destination": "/link", "type": "bind", "source": "/host"}]}"#;
        let mounts: ContainerMounts = serde_json::from_str(config).unwrap();
        let sources = mounts.prepare_sources(dir.path());
        let last = sources.unwrap().pop().unwrap();
        assert_eq!((last.key, last.value), (b"/real".into(), b"/host".into()));
    }
}
