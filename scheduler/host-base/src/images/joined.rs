//! The image of a group: a tree with the image of each service as a directory. No container runs on
//! it. It keeps those images in the store, and lets a diff compare a group's files with them.

use std::collections::BTreeMap;

use tidepool_basics::tasks;
use tidepool_fs::ChunkSink;
use tidepool_fs::images::{TreePart, join_trees};
use tidepool_proto::TreeId;
use tidepool_scheduler_core::groups::GroupSpec;

use crate::error::{HostError, Result};
use crate::store::transfer::{Store, source_error};

/// Returns the id of a group's image, and offers the chunks that join its parts.
pub async fn join_images(
    store: &Store,
    plan: &GroupSpec,
    mut sink: impl ChunkSink + Send + 'static,
) -> Result<TreeId> {
    let (plan, key, mut source) = (plan.clone(), store.key.clone(), store.fetcher());
    let join = move || {
        let mut parts = BTreeMap::new();
        for (service, image) in plan.services().iter().zip(&plan.images) {
            let part = TreePart::load(&mut source, *image).map_err(|e| source_error(&e))?;
            parts.insert(service.name.clone(), part);
        }
        join_trees(&parts, &key, &mut sink).map_err(HostError::caused_by)
    };
    tasks::spawn_blocking(join).await?
}
