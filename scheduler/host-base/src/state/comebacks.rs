//! The sandboxes that ended with their machine or their disk, and that a host without a cluster has
//! to start again: one file for each. `operations/reboot.rs` and `deaths.rs` write and follow them.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_proto::{Epoch, SandboxId};

use crate::error::{Context, Result};
use crate::state::synced_file::write_synced;

/// The state in which a sandbox ended. Its `local.json` has these fields too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comeback {
    /// With a newer epoch in the store, another host has taken the sandbox.
    pub epoch: Epoch,
    pub paused: bool,
}

pub struct Comebacks {
    dir: PathBuf,
    /// The times of the next tries, after restores that failed for a passing cause.
    retries: Mutex<HashMap<SandboxId, Instant>>,
}

impl Comebacks {
    pub fn open(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).context(format!("making {}", dir.display()))?;
        let retries = Mutex::default();
        Ok(Self { dir, retries })
    }

    pub fn save(&self, id: SandboxId, comeback: Comeback) -> Result<()> {
        let json = serde_json::to_vec(&comeback).expect("a record has only text keys");
        write_synced(&self.dir.join(id.to_string()), &json, 0o600)
    }

    /// Notes a comeback by a link to the sandbox's `local.json`, which works on a full disk too.
    pub fn link(&self, id: SandboxId, local: &Path) -> Result<()> {
        self.remove(id);
        let path = self.dir.join(id.to_string());
        fs::hard_link(local, &path).context(format!("making {}", path.display()))
    }

    pub fn plan_retry(&self, id: SandboxId, at: Instant) {
        self.retries.lock().insert(id, at);
    }

    pub fn take_due_retries(&self, now: Instant) -> Vec<SandboxId> {
        let mut retries = self.retries.lock();
        let due = retries.extract_if(|_, at| *at <= now);
        due.map(|(id, _)| id).collect()
    }

    pub fn load(&self, id: SandboxId) -> Result<Option<Comeback>> {
        let path = self.dir.join(id.to_string());
        match fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            read => read.context(format!("reading {}", path.display())),
        }
    }

    /// Lists the sandboxes that have one.
    pub fn list(&self) -> Vec<SandboxId> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let ids = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
        ids.collect()
    }

    /// Cancels the comeback of a sandbox, if it has one.
    pub fn remove(&self, id: SandboxId) {
        if let Err(e) = fs::remove_file(self.dir.join(id.to_string()))
            && e.kind() != ErrorKind::NotFound
        {
            tracing::warn!(sandbox = %id, error = %e, "cannot cancel the restore at the next start");
        }
    }
}
