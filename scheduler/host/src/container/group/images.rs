//! The process image of a group: a tree with the images of each member, and a directory with what
//! they share. `frozen.rs` joins it, and `container/staging.rs` fetches it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_fs::capture::capture_tree;
use tidepool_fs::images::{TreePart, join_trees, split_tree};
use tidepool_fs::restore::{RestoreOptions, restore_tree};
use tidepool_fs::{CaptureOptions, ChunkSink, ChunkSource};
use tidepool_proto::manifest::{Compat, ProcessImage};
use tidepool_proto::{DomainKey, ErrorKind, TreeId};
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::groups::GroupSpec;

use crate::container::host::ContainerHost;
use crate::container::memory::shared_images::StagedImages;
use crate::container::memory::staged_images::ImageOrder;
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::history::restore_error;
use crate::store::transfer::source_error;

/// The directory with the connections, and with [`SIZES_FILE`]. No service can have its name.
const SHARED_DIR: &str = ".group";
const SIZES_FILE: &str = "members.json";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ImageSize {
    pub(super) bytes: u64,
    /// Processes besides init.
    pub(super) count: u32,
}

#[derive(Clone)]
pub(super) struct MemberImage {
    pub(super) part: TreePart,
    pub(super) size: ImageSize,
}

#[derive(Clone)]
pub(crate) struct GroupImages {
    pub(super) whole: ProcessImage,
    pub(super) members: Vec<MemberImage>,
}

/// The fetched process images of a group.
pub(crate) struct StagedGroup {
    pub(crate) images: GroupImages,
    pub(super) members: Vec<Arc<StagedImages>>,
    pub(super) shared: StagingDir,
    pub(super) dumped_on: Compat,
}

/// Stores the images of all members, with the connections in `shared`, as one tree. Blocks.
pub(super) fn join_dumps(
    (plan, members): (&GroupSpec, Vec<MemberImage>),
    shared: &Path,
    (key, compat): (&DomainKey, Compat),
    sink: &mut dyn ChunkSink,
) -> Result<GroupImages> {
    let sizes = Vec::from_iter(members.iter().map(|member| member.size));
    let json = serde_json::to_vec(&sizes).expect("sizes have only text keys");
    std::fs::write(shared.join(SIZES_FILE), json).context("noting the sizes of process images")?;
    let captured = capture_tree(shared, key, CaptureOptions::default(), None, sink);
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
        tree: join_trees(&parts, key, sink).map_err(HostError::caused_by)?,
        bytes: captured.bytes + sizes.iter().map(|size| size.bytes).sum::<u64>(),
        count: (sizes.iter()).fold(0, |all, size| size.count.saturating_add(all)),
        compat,
    };
    Ok(GroupImages { whole, members })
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

impl ContainerHost {
    /// Returns the process images of a group, and how many bytes came from the store.
    pub(crate) async fn stage_group(
        &self,
        (spec, plan): (&SandboxSpec, &GroupSpec),
        whole: &ProcessImage,
        report: &Reporter,
    ) -> Result<(StagedGroup, u64)> {
        let shared = StagingDir::create(&self.staging_dir, "dump.")?;
        let (tree, own_plan, mut source) = (whole.tree, plan.clone(), self.store.fetcher());
        let counter = source.fetched();
        let split = move || {
            split_dumps(tree, &own_plan, shared.path(), &mut source).map(|all| (all, shared))
        };
        let (images, shared) = tasks::spawn_blocking(split).await??;
        let mut stagings = Vec::new();
        for (member, service) in images.iter().zip(plan.services()) {
            let order = ImageOrder {
                processes: ProcessImage {
                    tree: member.part.tree,
                    bytes: member.size.bytes,
                    count: member.size.count,
                    compat: whole.compat.clone(),
                },
                memory_bytes: service.memory_bytes,
                init: spec.init.as_deref(),
                earlier: None,
                group: Some(whole),
            };
            stagings.push(self.stage_images(order, report));
        }
        let (mut members, mut fetched) = (Vec::new(), counter.load(Ordering::Relaxed));
        for staged in join_all(stagings).await {
            let (own, bytes) = staged?;
            members.push(own);
            fetched += bytes;
        }
        let staged = StagedGroup {
            images: GroupImages {
                whole: whole.clone(),
                members: images,
            },
            members,
            shared,
            dumped_on: whole.compat.clone(),
        };
        Ok((staged, fetched))
    }
}
