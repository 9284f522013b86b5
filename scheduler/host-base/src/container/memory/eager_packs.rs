//! Opens the packs that an eager restore writes into its processes. `member/start.rs` uses it.

use std::io;
use std::sync::{Arc, OnceLock};

use tidepool_fs::ChunkSource;
use tidepool_proto::ChunkName;
use tidepool_runtime::{EagerRestore, LazyMemory};

use crate::error::{HostError, Result};
use crate::store::transfer::{Store, source_error};

/// The source of one restore.
#[derive(Default)]
pub(crate) struct EagerPacks {
    /// The runtime would report any failure as one of the processes, even an absent store.
    failure: Arc<OnceLock<HostError>>,
}

impl EagerPacks {
    pub(crate) fn describe_restore(&self, memory: Arc<LazyMemory>, store: &Store) -> EagerRestore {
        let (fetcher, failure) = (store.fetcher(), self.failure.clone());
        let open_pack = move |name: &[u8; 32]| -> io::Result<Vec<u8>> {
            let packs = fetcher.clone().get(&[ChunkName(*name)]).map_err(|e| {
                let error = failure.get_or_init(|| source_error(&e));
                io::Error::other(error.message.clone())
            });
            Ok(packs?.pop().ok_or(io::ErrorKind::NotFound)?)
        };
        EagerRestore {
            memory,
            open_pack: Arc::new(open_pack),
        }
    }

    /// Fails with the store's own error if a pack did not come.
    pub(crate) fn check(&self) -> Result<()> {
        match self.failure.get() {
            Some(error) => Err(error.clone().context("restoring process images")),
            None => Ok(()),
        }
    }
}
