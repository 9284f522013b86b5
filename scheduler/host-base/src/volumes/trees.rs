//! Runs the blocking work of `tidepool_fs::subtree` on the store's chunks.

use tidepool_basics::tasks;
use tidepool_fs::ChunkSource;
use tidepool_fs::subtree::{SubtreeError, TreeAccess};
use tidepool_proto::GcRound;
use tidepool_scheduler_core::engine::Urgency;

use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::store::transfer::{Store, Upload, Uploaded, source_error};

impl From<SubtreeError> for HostError {
    fn from(e: SubtreeError) -> Self {
        match e {
            SubtreeError::Missing(_) => Self::not_found(e.to_string()),
            SubtreeError::Exists(_) => Self::conflict(e.to_string()),
            SubtreeError::Unfit { .. } => Self::invalid(e.to_string()),
            SubtreeError::Source(e) => source_error(&e),
            SubtreeError::Store(e) => e.into(),
        }
    }
}

/// Uploaded chunks that nothing names yet. Their session ends when this is dropped.
pub struct Pinned {
    store: Store,
    uploaded: Uploaded,
}

impl Pinned {
    pub(super) async fn finish(store: &Store, upload: Upload) -> Result<Self> {
        let (store, uploaded) = (store.clone(), upload.finish().await?);
        Ok(Self { store, uploaded })
    }

    /// Returns the round for a commit that names these chunks.
    pub fn round(&self) -> GcRound {
        self.uploaded.sent.round
    }

    /// Pins the chunks in the present round, after a collection may have refused a commit.
    pub async fn renew(&mut self) -> Result<()> {
        if !self.uploaded.names.is_empty() {
            let (session, round) = self.store.pin_again(&self.uploaded.names).await?;
            (self.store).end_session(self.uploaded.session.replace(session));
            self.uploaded.sent.round = round;
        }
        Ok(())
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.store.end_session(self.uploaded.session);
    }
}

pub async fn read_trees<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(&mut dyn ChunkSource) -> Result<T, SubtreeError> + Send + 'static,
) -> Result<T> {
    let mut source = store.fetcher();
    Ok(tasks::spawn_blocking(move || read(&mut source)).await??)
}

/// Returns once the chunks that `edit` has made are durable.
pub async fn edit_trees<T: Send + 'static>(
    store: &Store,
    edit: impl FnOnce(&mut TreeAccess<'_>) -> Result<T, SubtreeError> + Send + 'static,
) -> Result<(T, Pinned)> {
    edit_trees_with(store, move |access| Ok(edit(access)?)).await
}

/// As [`edit_trees`], for work that has errors of the host too.
pub async fn edit_trees_with<T: Send + 'static>(
    store: &Store,
    edit: impl FnOnce(&mut TreeAccess<'_>) -> Result<T> + Send + 'static,
) -> Result<(T, Pinned)> {
    let upload = store.upload(None, Priority::new(Urgency::Waiting));
    let (key, mut source, mut sink) = (store.key.clone(), store.fetcher(), upload.sink());
    let edited = tasks::spawn_blocking(move || {
        edit(&mut TreeAccess {
            key: &key,
            source: &mut source,
            sink: &mut sink,
        })
    });
    let edited = edited.await?;
    // If the upload failed, that is why the edit failed too.
    let pinned = Pinned::finish(store, upload).await?;
    Ok((edited?, pinned))
}
