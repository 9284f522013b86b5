//! Reads a whole checkpoint in the store, for restores and forks that ask to verify it, and for
//! planned stops while the store reports damage.

use std::sync::atomic::Ordering::Relaxed;

use tidepool_basics::tasks;
use tidepool_fs::{ChunkSource, walk_chunks};
use tidepool_proto::TreeId;
use tidepool_proto::manifest::Manifest;

use crate::backend::{offer_files_only, offer_salvage};
use crate::error::{Context, Result};
use crate::progress::Reporter;
use crate::store::transfer::{Store, is_loss, source_error};

/// The chunks of one read. A chunk of files has up to 64 KiB, and one of memory 1 MiB.
const FILE_CHUNKS: usize = 512;
const MEMORY_CHUNKS: usize = 32;

/// Checks each chunk of a checkpoint's files and processes against its name. Returns how many bytes
/// came from the store.
pub(crate) async fn verify_checkpoint(
    store: &Store,
    manifest: &Manifest,
    report: &Reporter,
) -> Result<u64> {
    report.progress("verifying files", 0, Some(manifest.upper_bytes));
    let files = verify_tree(store, manifest.upper, FILE_CHUNKS).await;
    let mut bytes = files.map_err(offer_salvage).context("verifying files")?;
    if let Some(processes) = &manifest.processes {
        report.progress("verifying processes", 0, Some(processes.bytes));
        let memory = verify_tree(store, processes.tree, MEMORY_CHUNKS).await;
        bytes += memory
            .map_err(offer_files_only)
            .context("verifying processes")?;
    }
    Ok(bytes)
}

/// Reads all readable chunks of a checkpoint. A node takes a chunk again only after a read has
/// found its own copy damaged.
pub(crate) async fn reveal_damage(store: &Store, manifest: &Manifest) -> Result<()> {
    let memory = (manifest.processes.as_ref()).map(|image| (image.tree, MEMORY_CHUNKS));
    let trees = [(manifest.upper, FILE_CHUNKS)].into_iter().chain(memory);
    let mut source = store.fetcher().skip_cache();
    let read = move || {
        for (tree, batch_chunks) in trees {
            let names = Vec::from_iter(walk_chunks(&mut source, tree).unwrap_or_default());
            for batch in names.chunks(batch_chunks) {
                if source.get(batch).is_err_and(|e| is_loss(&e)) {
                    batch.chunks(1).for_each(|name| drop(source.get(name)));
                }
            }
        }
    };
    Ok(tasks::spawn_blocking(read).await?)
}

async fn verify_tree(store: &Store, tree: TreeId, batch_chunks: usize) -> Result<u64> {
    let mut source = store.fetcher().skip_cache();
    let fetched = source.fetched();
    let read = move || {
        let names = Vec::from_iter(walk_chunks(&mut source, tree)?);
        (names.chunks(batch_chunks)).try_for_each(|batch| source.get(batch).map(drop))
    };
    let read = tasks::spawn_blocking(read).await?;
    read.map_err(|e| source_error(&e))?;
    Ok(fetched.load(Relaxed))
}
