//! Gives the sandboxes of release 1415aa3 a directory of today's kind, so that `recovery.rs` ends
//! and restores running ones. They have no disk, so a link to their old directory replaces it.

use std::fs;
use std::io::ErrorKind;

use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::trash::Trash;
use crate::error::{Context, Result};
use crate::sandbox::record::LocalRecord;
use crate::state::boot::{is_older_than_boot, read_boot_id};
use crate::state::layout::locate_old_sandboxes;
use crate::state::state_dir::StateDir;

pub(super) fn link_old_sandboxes(state: &StateDir, trash: &Trash) -> Result<()> {
    let dir = locate_old_sandboxes(state.root());
    let reading = || format!("reading {}", dir.display());
    let entries = match fs::read_dir(&dir) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.context(reading())?,
    };
    for entry in entries {
        let entry = entry.context(reading())?;
        let old = SandboxDir(entry.path());
        let new = SandboxDir(state.sandboxes().join(entry.file_name()));
        let is_linked = new.disk().root().is_symlink();
        match old.load()? {
            // A release in between may have restored the sandbox on a disk.
            Some(local) if is_linked || !new.disk().root().exists() => {
                link_sandbox(&old, &new, local)?;
            }
            _ => old.discard(trash)?,
        }
    }
    Ok(())
}

fn link_sandbox(old: &SandboxDir, new: &SandboxDir, local: LocalRecord) -> Result<()> {
    if new.load()?.is_some() {
        return Ok(());
    }
    let link = || {
        fs::create_dir_all(&new.0)?;
        match std::os::unix::fs::symlink(&old.0, new.disk().root()) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        }
    };
    link().context(format!("linking {}", old.0.display()))?;
    let is_of_this_boot = !is_older_than_boot(&old.local());
    new.save(&LocalRecord {
        lacks_user_namespace: true,
        boot_id: Some(
            read_boot_id()
                .filter(|_| is_of_this_boot)
                .unwrap_or_default(),
        ),
        ..local
    })
}
