//! The sandboxes that ended with their machine, and that a host without a cluster has to start
//! again: one file for each. `operations/reboot.rs` writes and follows them.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tidepool_proto::{Epoch, SandboxId};

use crate::error::{Context, Result};
use crate::state::synced_file::write_synced;

/// The state in which a sandbox ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Comeback {
    /// With a newer epoch in the store, another host has taken the sandbox.
    pub(crate) epoch: Epoch,
    pub(crate) paused: bool,
}

pub(crate) struct Comebacks(PathBuf);

impl Comebacks {
    pub(crate) fn open(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).context(format!("making {}", dir.display()))?;
        Ok(Self(dir))
    }

    pub(crate) fn save(&self, id: SandboxId, comeback: Comeback) -> Result<()> {
        let json = serde_json::to_vec(&comeback).expect("a record has only text keys");
        write_synced(&self.0.join(id.to_string()), &json, 0o600)
    }

    pub(crate) fn load(&self, id: SandboxId) -> Result<Option<Comeback>> {
        let path = self.0.join(id.to_string());
        match fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            read => read.context(format!("reading {}", path.display())),
        }
    }

    /// Lists the sandboxes that have one.
    pub(crate) fn list(&self) -> Vec<SandboxId> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let ids = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
        ids.collect()
    }

    /// Cancels the comeback of a sandbox, if it has one.
    pub(crate) fn remove(&self, id: SandboxId) {
        if let Err(e) = fs::remove_file(self.0.join(id.to_string()))
            && e.kind() != ErrorKind::NotFound
        {
            tracing::warn!(sandbox = %id, error = %e, "cannot cancel the restore at the next start");
        }
    }
}
