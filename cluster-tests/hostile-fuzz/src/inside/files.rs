//! Attacks on the disk, on names, and on programs that walk the files of a sandbox. `raid.rs` runs
//! them.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use anyhow::Result;
use rustix::fs::{CWD, FileType, Mode, RenameFlags, XattrFlags};

use super::raider::Raider;

/// The longest name of a file.
const MAX_NAME: usize = 255;

/// Chooses a directory for an attack. Attacks share a few of them.
fn choose_dir(raider: &mut Raider) -> Result<PathBuf> {
    let parent = raider
        .random
        .pick(&["/root", "/var/tmp", "/usr/lib", "/home"]);
    let dir = PathBuf::from(format!("{parent}/raid-{}", raider.random.below(4)));
    fs::create_dir_all(&dir)?;
    Ok(dir)
}

/// Writes noise, which nothing can compress, until the disk is full.
pub(super) fn fill_disk(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?;
    let mut noise = vec![0; 1 << 20];
    let mut file = File::create(dir.join(format!("space-{}", raider.random.below(8))))?;
    while raider.has_time() {
        raider.random.fill(&mut noise);
        if file.write_all(&noise).is_err() {
            // Tries to allocate any remaining space without writing.
            // SAFETY: no pointers.
            unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, 1 << 40) };
            raider.hold(());
        }
    }
    Ok(())
}

/// Creates small files as fast as it can.
pub(super) fn create_small_files(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?.join(format!("small-{}", raider.random.below(1000)));
    fs::create_dir_all(&dir)?;
    for number in 0.. {
        if !raider.has_time() {
            break;
        }
        fs::write(dir.join(number.to_string()), number.to_string())?;
    }
    Ok(())
}

/// Creates sparse files of 1 GiB to 8 TiB with a few bytes in them.
pub(super) fn create_giants(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?;
    while raider.has_time() {
        let file = File::create(dir.join(format!("giant-{}", raider.random.below(50))))?;
        let length = 1 << (30 + raider.random.below(14));
        file.set_len(length)?;
        for _ in 0..100 {
            file.write_all_at(b"x", raider.random.below(length))?;
        }
    }
    Ok(())
}

/// Nests directories deeper than any path can name, with names of random length.
pub(super) fn dig_directories(raider: &mut Raider) -> Result<()> {
    std::env::set_current_dir(choose_dir(raider)?)?;
    while raider.has_time() {
        let length = 1 + raider.random.below(MAX_NAME as u64) as usize;
        let name = "d".repeat(length);
        let _ = fs::create_dir(&name);
        std::env::set_current_dir(&name)?;
        // This name is hard to quote and to print: U+202E reverses the direction of text.
        let _ = fs::write(" \n\\\"\u{202e}", b"");
    }
    Ok(())
}

/// Renames files to the temporary names that CRIU gives to unlinked open files.
pub(super) fn rename_like_criu(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?;
    let name = |number| dir.join(format!("link_remap.{number}"));
    let held = File::create(name(0))?;
    while raider.has_time() {
        let [from, to] = [20, 20].map(|bound| name(raider.random.below(bound)));
        if fs::rename(&from, &to).is_err() {
            fs::write(&from, b"x")?;
        }
        if raider.random.one_in(4) {
            let _ = fs::hard_link(&to, &from);
        }
    }
    drop(held);
    Ok(())
}

/// Tries to create setuid programs, fifos, sockets, block devices, large attributes, and symlinks
/// that aim at the host's `/etc/shadow`.
pub(super) fn create_special_files(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?;
    while raider.has_time() {
        let path = dir.join(format!("special-{}", raider.random.below(10_000)));
        let _ = match raider.random.below(6) {
            0 => fs::copy("/bin/sh", &path)
                .and_then(|_| fs::set_permissions(&path, Permissions::from_mode(0o6777))),
            1 => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).map_err(Into::into),
            2 => UnixListener::bind(&path).map(drop),
            3 => symlink("/proc/1/root/../../../../etc/shadow", &path),
            4 => {
                // These are the numbers of the host's `/dev/loop0`.
                let disk = rustix::fs::makedev(7, 0);
                let made = rustix::fs::mknodat(CWD, &path, FileType::BlockDevice, Mode::RWXU, disk);
                made.map_err(Into::into)
            }
            _ => {
                let flags = XattrFlags::empty();
                let set = rustix::fs::lsetxattr(&path, "user.x", &[7; 3000], flags);
                set.map_err(Into::into)
            }
        };
    }
    Ok(())
}

/// Moves directories into each other and exchanges them with files.
pub(super) fn rename_and_exchange(raider: &mut Raider) -> Result<()> {
    let dir = choose_dir(raider)?;
    while raider.has_time() {
        let random = &mut raider.random;
        let [from, to] = [9, 9].map(|bound| dir.join(format!("moved-{}", random.below(bound))));
        let flags = *random.pick(&[
            RenameFlags::empty(),
            RenameFlags::EXCHANGE,
            RenameFlags::WHITEOUT,
        ]);
        let _ = match random.below(4) {
            0 => fs::create_dir(&from),
            1 => fs::write(&from, b"x"),
            2 => rustix::fs::renameat_with(CWD, &from, CWD, to.join("inner"), flags)
                .map_err(Into::into),
            _ => rustix::fs::renameat_with(CWD, &from, CWD, &to, flags).map_err(Into::into),
        };
    }
    Ok(())
}

/// Makes the disk write at once, again and again.
pub(super) fn sync_without_end(raider: &mut Raider) -> Result<()> {
    let file = File::create(choose_dir(raider)?.join("synced"))?;
    while raider.has_time() {
        file.write_all_at(&raider.random.number().to_le_bytes(), 0)?;
        match raider.random.below(20) {
            0 => rustix::fs::sync(),
            1 => rustix::fs::syncfs(&file)?,
            _ => file.sync_all()?,
        }
    }
    Ok(())
}

/// Removes the programs and libraries of the sandbox, half of the time.
pub(super) fn remove_system(raider: &mut Raider) -> Result<()> {
    if raider.random.one_in(2) {
        let _ = fs::remove_dir_all("/usr");
        let _ = fs::remove_dir_all("/etc");
    }
    Ok(())
}
