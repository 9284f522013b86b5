//! Operations on `/dev/shm`, and mounts inside the sandbox. `Held::operate` passes the `shm` and
//! `mount` lines of a script here.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};

use anyhow::{Context, Result, bail};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};

use super::files::{
    change_and_undo, noise, open_rw, rewrite_same_bytes, set_times, set_xattr, shm_path, utimes,
};

pub(super) fn operate(words: &[&str]) -> Result<()> {
    let word = |i: usize| words.get(i).copied().context("too few words");
    let number = |i: usize| -> Result<u64> { Ok(word(i)?.parse()?) };
    let path = |i: usize| -> Result<String> { Ok(shm_path(word(i)?)) };
    match word(0)? {
        "write" => fs::write(path(1)?, noise(number(2)?, number(3)?))?,
        "patch" => open_rw(&path(1)?)?.write_all_at(&noise(3, number(3)?), number(2)?)?,
        "truncate" => open_rw(&path(1)?)?.set_len(number(2)?)?,
        "remove" => {
            let path = path(1)?;
            match fs::symlink_metadata(&path)?.is_dir() {
                true => fs::remove_dir_all(path)?,
                false => fs::remove_file(path)?,
            }
        }
        "mkdir" => fs::create_dir(path(1)?)?,
        "rename" => fs::rename(path(1)?, path(2)?)?,
        "link" => fs::hard_link(path(1)?, path(2)?)?,
        "symlink" => symlink(word(1)?, path(2)?)?,
        "chmod" => fs::set_permissions(path(1)?, PermissionsExt::from_mode(number(2)? as u32))?,
        "chown" => std::os::unix::fs::lchown(path(1)?, Some(number(2)? as u32), None)?,
        "utimes" => utimes(&path(1)?, word(2)?)?,
        "xattr" => set_xattr(&path(1)?, "user.k0", word(2)?.as_bytes())?,
        "samebytes" => rewrite_same_bytes(&path(1)?)?,
        // Change a byte and hide that by restoring the modification time.
        "behind" => {
            let path = path(1)?;
            let meta = fs::metadata(&path)?;
            open_rw(&path)?.write_all_at(&[number(2)? as u8], 0)?;
            set_times(&path, meta.mtime(), meta.mtime_nsec())?;
        }
        "back" => change_and_undo(word(1)?, &path(2)?, "/dev/shm")?,
        // Like a named semaphore of the C library: a file whose first word is the value.
        "post" => {
            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(shm_path(&format!("sem.{}", word(1)?)))?;
            let mut value = [0; 8];
            let _ = file.read_exact_at(&mut value, 0);
            file.write_all_at(&(u64::from_le_bytes(value) + 1).to_le_bytes(), 0)?;
        }
        other => bail!("no such operation on memory: {other}"),
    }
    Ok(())
}

/// Mounts and unmounts inside the sandbox.
pub(super) fn change_mounts(words: &[&str]) -> Result<()> {
    match words {
        ["tmpfs", dir] => {
            fs::create_dir_all(dir)?;
            mount("tp-inner", *dir, "tmpfs", MountFlags::NOATIME, None)?;
        }
        ["bind", from, to] => {
            fs::create_dir_all(to)?;
            mount_bind(*from, *to)?;
        }
        ["away", dir] => unmount(*dir, UnmountFlags::DETACH)?,
        _ => bail!("no such operation on mounts: {words:?}"),
    }
    Ok(())
}
