//! Gives programs a constant device number for the sandbox's files, by a preloaded library: see
//! `docs/design/49-file-identity.md`. `Runtime` installs it into each new sandbox.
//!
//! The library lies among the sandbox's own files, so a checkpoint has the one that its processes
//! have mapped. Only the real number comes from the host.

use super::new_files::{append_inside, open_inside};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// The path of the real number inside the sandbox.
pub(crate) const DEVICE_PATH: &str = "/.tidepool/device";
/// The library reports this for another file system that has the root's first number. That of
/// release 38169c27 reports it for the root.
pub(crate) const SPARE_DEVICE: u64 = libc::makedev(0, 0xf_ffff);
/// In the library, the root's first number follows these bytes.
const FIRST_DEVICE_MARK: &[u8] = b"1st dev:";
const MAX_LIBRARY_BYTES: u64 = 1 << 20;
/// AddressSanitizer ends a program unless the name of its first library contains `libasan.so`.
pub(crate) const LIBRARY_NAME: &str = "device.before-libasan.so";
/// Beside `ld.so.preload`, so that a changed root with a copy of `/etc` has both.
const LIBRARY_DIR: &str = "tidepool";

#[cfg(target_arch = "x86_64")]
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/constant-device.so"));
#[cfg(not(target_arch = "x86_64"))]
const LIBRARY: &[u8] = &[];
#[cfg(target_arch = "x86_64")]
const I386_LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/narrow-inodes.so"));
#[cfg(not(target_arch = "x86_64"))]
const I386_LIBRARY: &[u8] = &[];

/// Writes the device number of the mounted `root` to `file`.
pub fn write_real_number(root: &Path, file: &Path) -> io::Result<()> {
    fs::write(file, fs::metadata(root)?.dev().to_ne_bytes())?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o444))
}

/// Writes the libraries into a mounted root, and names them in `/etc/ld.so.preload`. They replace
/// those of an image that was made from a sandbox.
pub(crate) fn install_library(root: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let etc = rustix::fs::openat2(File::open(root)?, "etc", flags, Mode::empty(), resolve);
    let (Ok(etc), Some(at)) = (etc, find_first_device(LIBRARY)) else {
        return Ok(());
    };
    let Ok((top, _)) = make_dir(etc, LIBRARY_DIR) else {
        return Ok(());
    };
    let (mut own, device) = (LIBRARY.to_vec(), fs::metadata(root)?.dev().to_ne_bytes());
    own[at..at + device.len()].copy_from_slice(&device);
    // The loader replaces `$PLATFORM` by one of these names.
    let platforms = [
        ("x86_64", &["haswell", "xeon_phi"][..], &own[..]),
        ("i686", &["i586"], I386_LIBRARY),
    ];
    let mut is_first_time = true;
    for (platform, other_names, library) in platforms {
        let (dir, is_new) = make_dir(&top, platform)?;
        is_first_time &= is_new;
        for name in other_names.iter().filter(|_| is_new) {
            rustix::fs::symlinkat(platform, &top, *name)?;
        }
        let _ = rustix::fs::unlinkat(&dir, LIBRARY_NAME, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(
            &dir,
            LIBRARY_NAME,
            flags,
            Mode::empty(),
        )?);
        file.write_all(library)?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
    }
    if !is_first_time {
        return Ok(());
    }
    let line = format!("\n/etc/{LIBRARY_DIR}/$PLATFORM/{LIBRARY_NAME}\n");
    append_inside(root, "etc/ld.so.preload", &line)
}

/// Opens a directory without following a link. Also returns whether it had to be made.
fn make_dir(parent: impl AsFd, name: &str) -> io::Result<(OwnedFd, bool)> {
    let mode = Mode::from_raw_mode(0o755);
    let is_new = match rustix::fs::mkdirat(&parent, name, mode) {
        Err(Errno::EXIST) => false,
        made => made.map(|()| true)?,
    };
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(&parent, name, flags, Mode::empty())?;
    if is_new {
        rustix::fs::fchmod(&dir, mode)?;
    }
    Ok((dir, is_new))
}

/// Returns the place of the root's first number in a library.
fn find_first_device(library: &[u8]) -> Option<usize> {
    let mut parts = library.windows(FIRST_DEVICE_MARK.len());
    Some(parts.position(|part| part == FIRST_DEVICE_MARK)? + FIRST_DEVICE_MARK.len())
}

/// The device numbers of a sandbox, as its library reports them.
pub(crate) struct ReportedDevices {
    /// The number for the root.
    pub(crate) first: u64,
    real: u64,
}

impl ReportedDevices {
    pub(crate) fn read(root: &Path) -> io::Result<Self> {
        let (path, mut library) = (
            format!("etc/{LIBRARY_DIR}/x86_64/{LIBRARY_NAME}"),
            Vec::new(),
        );
        if let Some(file) = open_inside(root, &path, OFlags::RDONLY)? {
            file.take(MAX_LIBRARY_BYTES).read_to_end(&mut library)?;
        }
        let first = find_first_device(&library).and_then(|at| library[at..].first_chunk());
        Ok(Self {
            first: first.map_or(SPARE_DEVICE, |bytes| u64::from_ne_bytes(*bytes)),
            real: fs::metadata(root)?.dev(),
        })
    }

    pub(crate) fn translate(&self, device: u64) -> u64 {
        if device == self.real {
            self.first
        } else if device == self.first {
            SPARE_DEVICE
        } else {
            device
        }
    }
}
