//! Takes the host's cgroups out of a dump. `dump` calls this.
//!
//! Even when it ignores cgroups, CRIU notes their paths, which belong to the host of the dump.
//! Without them, each process stays in the cgroup of the restoring CRIU.

use super::edits::{Images, core};
use crate::error::{Context, Result};
use std::fs;
use std::io;
use std::path::Path;

/// The inventory is a magic number, the length of its only message, and that message.
const LENGTH: std::ops::Range<usize> = 4..8;
/// CRIU numbers its own set of cgroups 1, and the next one is that of init.
const SANDBOX_SET: u8 = 2;
/// The protobuf field `root_cg_set` of the inventory, with that value.
const CRIU_IS_IN_SANDBOX_SET: [u8; 2] = [5 << 3, SANDBOX_SET];
/// The tag of the set in the image of a thread.
const THREAD_SET: u32 = 16;

/// Makes the images look as if CRIU had run in the cgroups of the sandbox.
pub(crate) fn remove_cgroups(images: &Path) -> Result<()> {
    let remove = || -> io::Result<()> {
        let path = images.join("inventory.img");
        let mut inventory = fs::read(&path)?;
        // The last value of a field counts.
        inventory.extend(CRIU_IS_IN_SANDBOX_SET);
        let length = inventory.len().checked_sub(LENGTH.end);
        let length = length.ok_or(io::ErrorKind::UnexpectedEof)? as u32;
        inventory[LENGTH].copy_from_slice(&length.to_le_bytes());
        fs::write(path, inventory)?;
        unify_sets(images)?;
        fs::remove_file(images.join("cgroup.img"))
    };
    remove().context(|| "cannot take the cgroups out of the process images".into())
}

/// Gives all threads the set of init: they cannot leave its cgroup. In a cgroup namespace, CRIU
/// makes a set for each thread, and a restore would try to move the thread there.
fn unify_sets(dir: &Path) -> io::Result<()> {
    let images = Images::new(dir);
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with("core-") {
            continue;
        }
        let mut image = images.read(&name)?;
        let state = image
            .entries
            .first_mut()
            .ok_or(io::ErrorKind::InvalidData)?;
        if state.message(core::THREAD)?.number(THREAD_SET) > u64::from(SANDBOX_SET) {
            state.edit(core::THREAD, |thread| {
                thread.set_number(THREAD_SET, SANDBOX_SET.into());
                Ok(())
            })?;
            fs::write(dir.join(name), image.encode())?;
        }
    }
    Ok(())
}
