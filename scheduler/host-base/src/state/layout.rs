//! The version of a state directory. `state_dir.rs` gives a new one the present version, and
//! `daemon/upgrade/` raises that of an older one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Context, HostError, Result};
use crate::state::synced_file::write_synced;

const FILE: &str = "layout.version";
/// A directory without the file has version 0.
const VERSION: u32 = 1;

/// Returns whether an older release made the state in `root`. Refuses that of a newer one.
pub(crate) fn needs_upgrade(root: &Path) -> Result<bool> {
    let path = root.join(FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(true),
        read => read.context(format!("reading {}", path.display()))?,
    };
    match text.trim().parse::<u32>() {
        Ok(version) if version <= VERSION => Ok(version < VERSION),
        _ => Err(HostError::conflict(format!(
            "{} says {:?}, and this tidepool-host knows up to {VERSION}; install a newer one",
            path.display(),
            text.trim()
        ))),
    }
}

/// Notes that the state in `root` has the present version.
pub fn mark_present(root: &Path) -> Result<()> {
    write_synced(&root.join(FILE), format!("{VERSION}\n").as_bytes(), 0o600)
}

/// Returns the directory in which releases without a disk for each sandbox kept their files.
pub fn locate_old_sandboxes(root: &Path) -> PathBuf {
    root.join("fs/sandboxes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_state_is_upgraded_once_and_newer_state_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert!(needs_upgrade(dir.path()).unwrap());
        mark_present(dir.path()).unwrap();
        assert!(!needs_upgrade(dir.path()).unwrap());
        std::fs::write(dir.path().join(FILE), format!("{}", VERSION + 1)).unwrap();
        let refused = needs_upgrade(dir.path()).unwrap_err();
        assert!(refused.message.contains("install a newer one"), "{refused}");
    }
}
