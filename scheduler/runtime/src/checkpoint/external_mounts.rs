//! The mounts of a container that CRIU must leave to the host, for `dump` and `direct_restore`.
//!
//! Their names in the images are those that the OCI runtime gives them, so that it can restore.

use super::criu_rpc::{ExternalMount, encode_path};
use super::frozen_sandbox::{own_link, strip_deleted};
use crate::error::Result;
use crate::files::read_json;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use serde::Deserialize;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const MAX_CONFIG_BYTES: u64 = 4 << 20;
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
pub(super) struct ContainerMounts {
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
    pub(super) fn read(bundle: &Path) -> Result<Self> {
        read_json(&bundle.join("config.json"), MAX_CONFIG_BYTES)
    }

    /// Lists the mount points of one kind of file system.
    pub(super) fn list(&self, kind: &str) -> impl Iterator<Item = &Path> {
        let of_kind = self.mounts.iter().filter(move |mount| mount.kind == kind);
        of_kind.map(|mount| mount.destination.as_path())
    }

    /// Lists the external mounts for a dump. `root` is the root directory of init.
    pub(super) fn list_external(&self, root: &OwnedFd) -> Vec<ExternalMount> {
        let name = |point: &Path, name: &Path| ExternalMount {
            key: encode_path(point),
            value: encode_path(name),
        };
        let mut external = Vec::new();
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

    /// Lists the external mounts for a restore into `root`, unless that lacks a mount point.
    pub(super) fn list_sources(&self, root: &OwnedFd) -> Option<Vec<ExternalMount>> {
        let name = |name: &Path, source: &Path| ExternalMount {
            key: encode_path(name),
            value: encode_path(source),
        };
        let mut sources = Vec::from_iter(DEVICES.map(|d| name(d.as_ref(), d.as_ref())));
        let outside = fs::read_link(own_link(root)).ok()?;
        for Mount {
            destination,
            kind,
            source,
        } in &self.mounts
        {
            // These lie on other mounts, which bring their mount points along.
            let is_below = |top| destination.parent().is_some_and(|p| p.starts_with(top));
            let point = if ["/dev", "/sys"].into_iter().any(is_below) {
                destination.clone()
            } else {
                let found = find_real_path(root, destination)?;
                Path::new("/").join(found.strip_prefix(&outside).ok()?)
            };
            sources.extend((kind == "bind").then(|| name(&point, source)));
        }
        Some(sources)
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
    let mut tries = tries.skip_while(|result| matches!(result, Err(rustix::io::Errno::AGAIN)));
    tries.next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::super::frozen_sandbox::open_path;
    use super::*;

    #[test]
    fn mount_points_are_named_without_links() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("real")).unwrap();
        std::os::unix::fs::symlink("/real", dir.path().join("link")).unwrap();
        let config = r#"{"linux": {},
            "mounts": [{"destination": "/link", "type": "bind", "source": "/host"}]}"#;
        let mounts: ContainerMounts = serde_json::from_str(config).unwrap();
        let sources = mounts.list_sources(&open_path(dir.path()).unwrap());
        let last = sources.unwrap().pop().unwrap();
        assert_eq!((last.key, last.value), (b"/real".into(), b"/host".into()));
    }
}
