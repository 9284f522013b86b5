//! Gives programs a constant device number for the sandbox's files, by a preloaded library: see
//! `docs/design/49-file-identity.md`. `Runtime` installs it into each new sandbox.
//!
//! The library lies among the sandbox's own files, so a checkpoint has the one that its processes
//! have mapped. Only the real number comes from the host.

use super::new_files::append_inside;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// The path of the real number inside the sandbox.
pub(crate) const DEVICE_PATH: &str = "/.tidepool/device";
/// The number that the library reports.
pub(crate) const CONSTANT_DEVICE: u64 = libc::makedev(0, 0xf_ffff);
/// AddressSanitizer ends a program unless the name of its first library contains `libasan.so`.
pub(crate) const LIBRARY_NAME: &str = "device.before-libasan.so";
/// Beside `ld.so.preload`, so that a changed root with a copy of `/etc` has both.
const LIBRARY_DIR: &str = "tidepool";

#[cfg(target_arch = "x86_64")]
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/constant-device.so"));
#[cfg(not(target_arch = "x86_64"))]
const LIBRARY: &[u8] = &[];

/// Writes the device number of the mounted `root` to `file`.
pub(crate) fn write_real_number(root: &Path, file: &Path) -> io::Result<()> {
    fs::write(file, fs::metadata(root)?.dev().to_ne_bytes())?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o444))
}

/// Writes the library into a root, and names it in `/etc/ld.so.preload`.
pub(crate) fn install_library(root: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let etc = rustix::fs::openat2(File::open(root)?, "etc", flags, Mode::empty(), resolve);
    let Some(etc) = etc.ok().filter(|_| !LIBRARY.is_empty()) else {
        return Ok(());
    };
    let make_dir = |path: &str| {
        let mode = Mode::from_raw_mode(0o755);
        rustix::fs::mkdirat(&etc, path, mode)?;
        rustix::fs::chmodat(&etc, path, mode, rustix::fs::AtFlags::empty())
    };
    // An image that was made from a sandbox has the library already.
    if make_dir(LIBRARY_DIR).is_err() {
        return Ok(());
    }
    // The loader replaces `$PLATFORM` by one of these names.
    let platforms = [
        ("x86_64", &["haswell", "xeon_phi"][..], LIBRARY),
        ("i686", &["i586"], &build_empty_i386_library()),
    ];
    for (platform, other_names, library) in platforms {
        make_dir(&format!("{LIBRARY_DIR}/{platform}"))?;
        for name in other_names {
            rustix::fs::symlinkat(platform, &etc, format!("{LIBRARY_DIR}/{name}"))?;
        }
        let path = format!("{LIBRARY_DIR}/{platform}/{LIBRARY_NAME}");
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::openat(&etc, path, flags, Mode::empty())?);
        file.write_all(library)?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
    }
    let line = format!("\n/etc/{LIBRARY_DIR}/$PLATFORM/{LIBRARY_NAME}\n");
    append_inside(root, "etc/ld.so.preload", &line)
}

/// Builds a library without code. A 32-bit program would print an error for any other.
fn build_empty_i386_library() -> Vec<u8> {
    const DYNAMIC_AT: u32 = 52 + 3 * 32;
    const TABLES_AT: u32 = DYNAMIC_AT + 3 * 8;
    const LENGTH: u32 = TABLES_AT + 16;
    let pair = |low: u32, high: u32| low | high << 16;
    let words: [&[u32]; 7] = [
        // The header: a shared object for i386, with three segments.
        &[0x464c_457f, 0x01_0101, 0, 0, pair(3, 3), 1, 0, 52, 0, 0],
        &[pair(52, 32), pair(3, 40), 0],
        // `PT_LOAD`, `PT_DYNAMIC`, and `PT_GNU_STACK` for a stack that is not executable.
        &[1, 0, 0, 0, LENGTH, LENGTH, 6, 4096],
        &[2, DYNAMIC_AT, DYNAMIC_AT, DYNAMIC_AT, 24, 24, 6, 4],
        &[0x6474_e551, 0, 0, 0, 0, 0, 6, 16],
        // `DT_STRTAB`, `DT_SYMTAB` and `DT_NULL`. Both tables are the zeros behind them.
        &[5, TABLES_AT, 6, TABLES_AT, 0, 0],
        &[0; 4],
    ];
    let words = words.into_iter().flatten();
    words.flat_map(|word| word.to_le_bytes()).collect()
}
