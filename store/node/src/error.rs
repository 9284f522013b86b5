//! The error of a whole node. A failed request is a [`crate::request_error::RequestError`] instead.

use std::io;
use std::path::PathBuf;

/// The reason why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{path}: {cause}")]
    Io { path: PathBuf, cause: io::Error },
    /// RocksDB cannot open the database: damage, a second process, or a full or failing disk.
    #[error("database {path}: {cause}")]
    Database {
        path: PathBuf,
        cause: rocksdb::Error,
    },
    /// Stored data is damaged or inconsistent, or could not be read at the start.
    #[error("{0}")]
    Damaged(String),
    #[error("certificates: {0}")]
    Pki(String),
    #[error("network: {0}")]
    Network(String),
    #[error("configuration: {0}")]
    Config(String),
    /// The node gave up, at its start or later: a failed read or write, no leader in time, or a
    /// failed thread. A running node reports every failure this way, damage too.
    #[error("the node stopped: {0}")]
    Stopped(String),
}

impl StoreError {
    pub(crate) fn io(path: impl Into<PathBuf>, cause: io::Error) -> Self {
        StoreError::Io {
            path: path.into(),
            cause,
        }
    }
}

impl From<tidepool_store_raft::MultiRaftError> for StoreError {
    fn from(e: tidepool_store_raft::MultiRaftError) -> Self {
        use tidepool_store_raft::{DiskError, MultiRaftError};
        match e {
            MultiRaftError::Disk(DiskError::Corruption(_)) | MultiRaftError::Damaged { .. } => {
                StoreError::Damaged(e.to_string())
            }
            MultiRaftError::Outdated { .. } => StoreError::Damaged(format!(
                "{e}; put its newest data back, or run `tidepool host replace` on another host \
                 (`tidepool node replace` for a separate store) and join with an empty directory"
            )),
            MultiRaftError::Disk(_) | MultiRaftError::Raft { .. } => {
                StoreError::Stopped(e.to_string())
            }
        }
    }
}
