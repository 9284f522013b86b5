//! Takes the host's cgroups out of a dump. `dump` calls this.
//!
//! Even when it ignores cgroups, CRIU notes their paths, and a host of an older release would move
//! restored processes there. Without them, each process stays in the cgroup of the restoring CRIU.

use crate::error::{Context, Result};
use std::fs;
use std::io;
use std::path::Path;

/// The inventory is a magic number, the length of its only message, and that message.
const LENGTH: std::ops::Range<usize> = 4..8;
/// The protobuf field `root_cg_set` of the inventory, with the value 2. CRIU numbers its own set
/// of cgroups 1, and the next one is that of all processes: they cannot leave their cgroup.
const CRIU_IS_IN_SANDBOX_SET: [u8; 2] = [5 << 3, 2];

/// Makes the images look as if CRIU had run in the cgroups of the sandbox.
pub(super) fn remove_cgroups(images: &Path) -> Result<()> {
    let remove = || -> io::Result<()> {
        let path = images.join("inventory.img");
        let mut inventory = fs::read(&path)?;
        // The last value of a field counts.
        inventory.extend(CRIU_IS_IN_SANDBOX_SET);
        let length = inventory.len().checked_sub(LENGTH.end);
        let length = length.ok_or(io::ErrorKind::UnexpectedEof)? as u32;
        inventory[LENGTH].copy_from_slice(&length.to_le_bytes());
        fs::write(path, inventory)?;
        fs::remove_file(images.join("cgroup.img"))
    };
    remove().context(|| "cannot take the cgroups out of the process images".into())
}
