//! The process image of a group: a tree with the images of each member, and a directory with what
//! they share. `frozen.rs` joins it, and `container/staging.rs` fetches it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_fs::capture::capture_tree;
use tidepool_fs::images::{TreePart, join_trees, split_tree};
use tidepool_fs::restore::{RestoreOptions, restore_tree};
use tidepool_fs::{CaptureOptions, ChunkSource};
use tidepool_proto::manifest::{Compat, ProcessImage};
use tidepool_proto::{ErrorKind, TreeId};
use tidepool_scheduler_core::groups::GroupSpec;

use crate::container::host::ContainerHost;
use crate::error::{Context, HostError, Result};
use crate::state::state_dir::StagingDir;
use crate::store::history::restore_error;
use crate::store::transfer::{Upload, source_error};

/// The directory with the connections, the volumes and [`SIZES_FILE`]. No service has its name.
const SHARED_DIR: &str = ".group";
const SIZES_FILE: &str = "members.json";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ImageSize {
    pub(crate) bytes: u64,
    /// Processes besides init.
    pub(crate) count: u32,
}

#[derive(Clone)]
pub(crate) struct MemberImage {
    pub(crate) part: TreePart,
    pub(crate) size: ImageSize,
}

impl MemberImage {
    pub(crate) fn describe(&self, dumped_on: &Compat) -> ProcessImage {
        ProcessImage {
            tree: self.part.tree,
            bytes: self.size.bytes,
            count: self.size.count,
            compat: dumped_on.clone(),
        }
    }
}

#[derive(Clone)]
pub(crate) struct GroupImages {
    pub(crate) whole: ProcessImage,
    pub(crate) members: Vec<MemberImage>,
}

/// The parts of a group's process image, and the directory with its connections.
pub(crate) struct StagedGroup {
    pub(crate) images: GroupImages,
    pub(crate) shared: StagingDir,
}

/// Stores the images of all members, with the connections in `shared`, as one tree.
pub(crate) async fn join_dumps(
    host: &ContainerHost,
    plan: Arc<GroupSpec>,
    members: Vec<MemberImage>,
    shared: StagingDir,
    upload: &Upload,
) -> Result<GroupImages> {
    let key = host.store.key.clone();
    let compat = host.compat.clone();
    let mut sink = upload.sink();
    let join = move || {
        let sizes = Vec::from_iter(members.iter().map(|member| member.size));
        let json = serde_json::to_vec(&sizes).expect("sizes have only text keys");
        let noted = std::fs::write(shared.path().join(SIZES_FILE), json);
        noted.context("noting the sizes of process images")?;
        let captured = capture_tree(
            shared.path(),
            &key,
            CaptureOptions::default(),
            None,
            &mut sink,
        );
        let captured = captured.map_err(HostError::caused_by)?;
        let own = TreePart {
            tree: captured.tree,
            root: captured.index.root_node(),
        };
        let mut parts = BTreeMap::from([(SHARED_DIR.to_owned(), own)]);
        for (service, member) in plan.services().iter().zip(&members) {
            parts.insert(service.name.clone(), member.part.clone());
        }
        let whole = ProcessImage {
            tree: join_trees(&parts, &key, &mut sink).map_err(HostError::caused_by)?,
            bytes: captured.bytes + sizes.iter().map(|size| size.bytes).sum::<u64>(),
            count: (sizes.iter()).fold(0, |all, size| size.count.saturating_add(all)),
            compat,
        };
        Ok(GroupImages { whole, members })
    };
    tasks::spawn_blocking(join).await?
}

/// Lists the images of the members, and writes the shared directory to `shared`. Blocks.
fn split_dumps(
    tree: TreeId,
    plan: &GroupSpec,
    shared: &Path,
    source: &mut dyn ChunkSource,
) -> Result<Vec<MemberImage>> {
    let describe_lack = |what: &str| {
        let text = format!("the process images of the group lack {what}");
        HostError::new(ErrorKind::Corruption, text)
    };
    let mut parts = split_tree(tree, source).map_err(|e| source_error(&e))?;
    let mut take = |name: &str| parts.remove(name).ok_or_else(|| describe_lack(name));
    let restored = restore_tree(
        take(SHARED_DIR)?.tree,
        shared,
        source,
        RestoreOptions::default(),
    );
    restored.map_err(|e| restore_error(&e))?;
    let json = std::fs::read(shared.join(SIZES_FILE)).context("reading the sizes of images")?;
    let sizes: Vec<ImageSize> = serde_json::from_slice(&json).map_err(HostError::caused_by)?;
    let mut members = Vec::new();
    for (position, service) in plan.services().iter().enumerate() {
        members.push(MemberImage {
            part: take(&service.name)?,
            size: *sizes.get(position).ok_or_else(|| describe_lack("a size"))?,
        });
    }
    Ok(members)
}

/// Splits the process image of a group. Also returns how many bytes came from the store.
pub(crate) async fn stage_group(
    host: &ContainerHost,
    plan: GroupSpec,
    whole: ProcessImage,
) -> Result<(StagedGroup, u64)> {
    let shared = StagingDir::create(&host.staging_dir, "dump.")?;
    let mut source = host.store.fetcher();
    let split = move || {
        let members = split_dumps(whole.tree, &plan, shared.path(), &mut source)?;
        let images = GroupImages { whole, members };
        Ok((
            StagedGroup { images, shared },
            source.fetched().load(Ordering::Relaxed),
        ))
    };
    tasks::spawn_blocking(split).await?
}
