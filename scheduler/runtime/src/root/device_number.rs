//! Gives programs a constant device number for the sandbox's files, by a preloaded library: see
//! `docs/design/49-file-identity.md`. `Containers` installs it into each new sandbox, and the host
//! updates it in older ones.
//!
//! The library lies among the sandbox's own files, so a checkpoint has the one that its processes
//! have mapped. Only the real number comes from the host.

use super::new_files::{append_inside, read_inside, replace_inside};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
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
/// Libraries with these bytes also load into programs without a C library.
const NO_LIBC_MARK: &[u8] = b"no libc.";
const PRELOAD_FILE: &str = "etc/ld.so.preload";
/// AddressSanitizer ends a program unless the name of its first library contains `libasan.so`.
pub(crate) const LIBRARY_NAME: &str = "device.before-libasan.so";
/// Beside `ld.so.preload`, so that a changed root with a copy of `/etc` has both.
const LIBRARY_DIR: &str = "tidepool";

#[cfg(target_arch = "x86_64")]
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/constant-device.so"));
#[cfg(not(target_arch = "x86_64"))]
const LIBRARY: &[u8] = &[];
/// The same library, with the functions of `own-size.rs`.
#[cfg(target_arch = "x86_64")]
const OWN_SIZE_LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/own-size.so"));
#[cfg(not(target_arch = "x86_64"))]
const OWN_SIZE_LIBRARY: &[u8] = &[];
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
pub(crate) fn install_library(root: &Path, own_size: bool) -> io::Result<()> {
    let Some(etc) = open_etc(root)? else {
        return Ok(());
    };
    let Ok((top, _)) = make_dir(etc, LIBRARY_DIR) else {
        return Ok(());
    };
    let library = if own_size { OWN_SIZE_LIBRARY } else { LIBRARY };
    let is_first_time = write_libraries(&top, "", library, fs::metadata(root)?.dev())?;
    let [usual, updated] = build_preloaded_paths();
    if is_first_time {
        append_inside(root, PRELOAD_FILE, &format!("\n{usual}\n"))
    } else {
        replace_inside(root, PRELOAD_FILE, &updated, &usual)
    }
}

/// Gives new processes today's libraries, if the sandbox has those of release 48473922.
///
/// The old files stay, since processes and their checkpoints map them.
pub fn update_library(root: &Path) -> io::Result<()> {
    let [usual, updated] = build_preloaded_paths();
    if find_bytes(&read_inside(root, PRELOAD_FILE)?, usual.as_bytes()).is_none() {
        return Ok(());
    }
    let library = read_installed_library(root)?;
    let is_outdated = find_bytes(&library, NO_LIBC_MARK).is_none();
    let first = read_first_device(&library).filter(|_| is_outdated);
    let (Some(first), Some(etc)) = (first, open_etc(root)?) else {
        return Ok(());
    };
    write_libraries(&etc, &format!("{LIBRARY_DIR}-"), LIBRARY, first)?;
    replace_inside(root, PRELOAD_FILE, &usual, &updated)
}

/// Returns whether the new programs of a sandbox load the library.
pub(crate) fn is_library_preloaded(root: &Path) -> bool {
    let listed = read_inside(root, PRELOAD_FILE).unwrap_or_default();
    find_bytes(&listed, LIBRARY_NAME.as_bytes()).is_some()
}

/// Returns the usual line of `ld.so.preload`, and that after [`update_library`]. They differ in one
/// byte, so a loader that reads the file meanwhile finds either.
fn build_preloaded_paths() -> [String; 2] {
    ['/', '-'].map(|joint| format!("/etc/{LIBRARY_DIR}{joint}$PLATFORM/{LIBRARY_NAME}"))
}

/// Returns `None` if the root has no `/etc`, or if there is no library for this CPU.
fn open_etc(root: &Path) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let etc = rustix::fs::openat2(File::open(root)?, "etc", flags, Mode::empty(), resolve);
    Ok(etc.ok().filter(|_| find_first_device(LIBRARY).is_some()))
}

/// Writes each library into the directory that is named by `prefix` and its platform. Returns
/// whether all those directories are new.
fn write_libraries(
    parent: &OwnedFd,
    prefix: &str,
    native: &[u8],
    first_device: u64,
) -> io::Result<bool> {
    let (mut own, device) = (native.to_vec(), first_device.to_ne_bytes());
    if let Some(at) = find_first_device(native) {
        own[at..at + device.len()].copy_from_slice(&device);
    }
    // The loader replaces `$PLATFORM` by one of these names.
    let platforms = [
        ("x86_64", &["haswell", "xeon_phi"][..], &own[..]),
        ("i686", &["i586"], I386_LIBRARY),
    ];
    let mut are_all_new = true;
    for (platform, other_names, library) in platforms {
        let dir_name = format!("{prefix}{platform}");
        let (dir, is_new) = make_dir(parent, &dir_name)?;
        are_all_new &= is_new;
        for name in other_names {
            match rustix::fs::symlinkat(&dir_name, parent, format!("{prefix}{name}")) {
                Err(Errno::EXIST) => {}
                linked => linked?,
            }
        }
        let _ = rustix::fs::unlinkat(&dir, LIBRARY_NAME, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&dir, LIBRARY_NAME, flags, Mode::empty())?;
        let mut file = File::from(file);
        file.write_all(library)?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
    }
    Ok(are_all_new)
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

fn read_installed_library(root: &Path) -> io::Result<Vec<u8>> {
    read_inside(root, &format!("etc/{LIBRARY_DIR}/x86_64/{LIBRARY_NAME}"))
}

fn find_bytes(all: &[u8], wanted: &[u8]) -> Option<usize> {
    all.windows(wanted.len()).position(|part| part == wanted)
}

/// Returns the place of the root's first number in a library.
fn find_first_device(library: &[u8]) -> Option<usize> {
    Some(find_bytes(library, FIRST_DEVICE_MARK)? + FIRST_DEVICE_MARK.len())
}

fn read_first_device(library: &[u8]) -> Option<u64> {
    let bytes = library[find_first_device(library)?..].first_chunk()?;
    Some(u64::from_ne_bytes(*bytes))
}

/// The device numbers of a sandbox, as its library reports them.
pub(crate) struct ReportedDevices {
    /// The number for the root.
    pub(crate) first: u64,
    real: u64,
}

impl ReportedDevices {
    pub(crate) fn read(root: &Path) -> io::Result<Self> {
        Ok(Self {
            first: read_first_device(&read_installed_library(root)?).unwrap_or(SPARE_DEVICE),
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
