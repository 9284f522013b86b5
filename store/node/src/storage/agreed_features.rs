//! The features that all members of the cluster have, kept in `features.json`.
//!
//! `membership::features` adds to them. None is ever taken away.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tidepool_proto::features::FEATURES;

use crate::error::StoreError;
use crate::storage::files;

const FILE: &str = "features.json";

pub(crate) struct AgreedFeatures {
    path: PathBuf,
    names: Mutex<BTreeSet<String>>,
}

impl AgreedFeatures {
    /// Reads the file. Fails if it has a feature that this release lacks: the node would refuse
    /// commands that the others apply.
    pub(crate) fn load(data: &Path) -> Result<Self, StoreError> {
        let path = data.join(FILE);
        let names: BTreeSet<String> = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|e| StoreError::Damaged(format!("{} is damaged: {e}", path.display())))?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(e) => return Err(StoreError::io(path, e)),
        };
        if let Some(name) = names.iter().find(|name| !FEATURES.contains(&name.as_str())) {
            return Err(StoreError::Config(format!(
                "the cluster of {} uses the feature `{name}`; install a newer release",
                data.display()
            )));
        }
        let names = Mutex::new(names);
        Ok(Self { path, names })
    }

    pub(crate) fn is_agreed(&self, feature: &str) -> bool {
        self.names.lock().contains(feature)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.names.lock().iter().cloned().collect()
    }

    /// Adds features and saves them. They count as agreed even if the disk is full.
    pub(crate) fn add(&self, agreed: Vec<String>) -> Result<(), StoreError> {
        let mut names = self.names.lock();
        let before = names.len();
        names.extend(agreed);
        if names.len() == before {
            return Ok(());
        }
        let text = serde_json::to_vec(&*names).map_err(|e| StoreError::Config(e.to_string()))?;
        files::write_atomic(&self.path, &text, 0o600)
    }
}
