//! The id of this host, and the name of its machine in its runs. A machine image copies the id,
//! but not that name. See `docs/design/113-clones.md`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidepool_proto::HostId;
use tidepool_proto::hosts::MACHINE_BYTES;

use crate::error::{Context, HostError, Result};
use crate::state::boot::read_boot_id;
use crate::state::synced_file::write_synced;

const ID_FILE: &str = "host.id";

/// Reads the id of the host whose state lies in `dir`. Returns `None` if it never was a member.
pub fn load_id(dir: &Path) -> Result<Option<HostId>> {
    let path = dir.join(ID_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => (text.trim().parse().map(Some))
            .map_err(|e| HostError::invalid(format!("{} is damaged: {e}", path.display()))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).context(format!("reading {}", path.display())),
    }
}

pub(super) fn create_id(dir: &Path) -> Result<HostId> {
    let id = HostId(rand::random());
    write_synced(&dir.join(ID_FILE), id.to_string().as_bytes(), 0o600)?;
    Ok(id)
}

/// Returns the first bytes of all runs of this boot that have their state in `dir`.
pub fn name_machine(dir: &Path) -> [u8; MACHINE_BYTES] {
    // Containers on one kernel share the boot's id, and often the path.
    let inode = dir.metadata().map(|found| (found.dev(), found.ino())).ok();
    let text = format!("{:?} {inode:?} {}", read_boot_id(), dir.display());
    let hash = blake3::hash(text.as_bytes());
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}
