//! The stored memory pages that a sandbox's next dump may refer to. `frozen.rs` packs dumps
//! with them, and staging supplies those of restored sandboxes.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_fs::ChunkSink;
use tidepool_fs::dump::{
    CapturedDump, ImagePart, PartialImage, PartialImages, capture_partial_dump, capture_shared_file,
};
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::{ChunkName, DomainKey, TreeId};
use tidepool_runtime::{Dump, DumpSerial, PagePart, PageSource, Reuse};
use tidepool_scheduler_core::pages::{PAGE, PackContents, PageIndex};
use tidepool_scheduler_core::slicing::SlicedRecipe;

use crate::error::{Context, HostError, Result, chain};

/// Limit of the pages of older restores whose names are kept: 4 GiB, for 32 MiB of names.
const MAX_RESTORED_PAGES: usize = 1 << 20;

/// The page names of the dumps that were restored last, until their sandboxes are dumped.
#[derive(Default)]
pub(crate) struct RestoredPacks(Mutex<VecDeque<(TreeId, Arc<[PackContents]>)>>);

impl RestoredPacks {
    pub(crate) fn offer(&self, dump: TreeId, packs: Vec<PackContents>) {
        let mut dumps = self.0.lock();
        dumps.retain(|(tree, _)| *tree != dump);
        let mut pages = 0;
        dumps.retain(|(_, packs)| {
            pages += packs.iter().map(PackContents::count_pages).sum::<usize>() + 1;
            pages <= MAX_RESTORED_PAGES
        });
        dumps.push_front((dump, packs.into()));
    }

    fn find(&self, dump: TreeId) -> Option<Arc<[PackContents]>> {
        let dumps = self.0.lock();
        let found = dumps.iter().find(|(tree, _)| *tree == dump);
        found.map(|(_, packs)| packs.clone())
    }
}

/// The stored pages of one running sandbox.
#[derive(Default)]
pub(crate) struct SandboxPages {
    /// Finds pages by their content.
    index: PageIndex,
    /// Packs that the index has yet to learn.
    restored: Option<Arc<[PackContents]>>,
    /// Finds pages by their place.
    last: Option<LastDump>,
    /// The store lacks packs that the last dump referred to without reading their pages.
    has_lost_packs: bool,
    /// The stored init program, by the device and the inode of its file, which never changes.
    init: Option<((u64, u64), Recipe)>,
}

struct LastDump {
    serial: DumpSerial,
    tree: TreeId,
    /// By the file names of the page images.
    recipes: BTreeMap<Vec<u8>, SlicedRecipe>,
}

impl SandboxPages {
    /// Prepares a dump. `committed` is the dump in the sandbox's last checkpoint.
    pub(crate) fn begin_dump(&mut self, committed: Option<TreeId>, restored: &RestoredPacks) {
        // Only a checkpoint proves that packs were sent, and keeps them from the collection.
        self.last.take_if(|last| Some(last.tree) != committed);
        if self.index.is_empty() {
            self.restored = committed.and_then(|tree| restored.find(tree));
        }
    }

    pub(crate) fn choose_reuse(&self) -> Reuse {
        if self.has_lost_packs {
            return Reuse::Nothing;
        }
        Reuse::Stored(self.last.as_ref().map(|last| last.serial))
    }

    /// Chunks the images of a dump. Blocks.
    pub(crate) fn capture(
        &mut self,
        dir: &Path,
        dump: &Dump,
        key: &DomainKey,
        sink: &mut dyn ChunkSink,
    ) -> Result<CapturedDump> {
        let mut partial = PartialImages::from([self.add_init(dump, key, sink)?]);
        for (image, parts) in &dump.pages.images {
            let parts = self.resolve_parts(parts).ok_or_else(|| {
                HostError::failed("process images refer to pages that the last dump lacks")
            })?;
            let contents = dump.pages.buffer.find_image(*image);
            partial.insert(name_image(*image), PartialImage { parts, contents });
        }
        for pack in self.restored.take().iter().flat_map(|packs| packs.iter()) {
            self.index.insert_pack(pack);
        }
        capture_partial_dump(dir, &partial, key, &mut self.index, sink)
            .map_err(|e| HostError::failed(format!("chunking process images: {}", chain(&e))))
    }

    /// Adds init to the images by its stored segments. Only the first dump reads that program.
    fn add_init(
        &mut self,
        dump: &Dump,
        key: &DomainKey,
        sink: &mut dyn ChunkSink,
    ) -> Result<(Vec<u8>, PartialImage<'static>)> {
        let (name, file) = dump.add_empty_init()?;
        let metadata = file.metadata().context("reading init")?;
        let id = (metadata.dev(), metadata.ino());
        let recipe = match self.init.take().filter(|(known, _)| *known == id) {
            Some((_, recipe)) => recipe,
            None => capture_shared_file(file.as_fd(), name.as_bytes(), key, sink)
                .map_err(|e| HostError::failed(format!("chunking init: {}", chain(&e))))?,
        };
        let segments = self.init.insert((id, recipe)).1.segments.iter().copied();
        let (parts, contents) = (segments.map(ImagePart::Stored).collect(), None);
        Ok((name.into(), PartialImage { parts, contents }))
    }

    fn resolve_parts(&self, parts: &[PagePart]) -> Option<Vec<ImagePart>> {
        let (mut resolved, mut found) = (Vec::new(), None);
        for &PagePart { len, source } in parts {
            match source {
                PageSource::Read => resolved.push(ImagePart::InFile { len }),
                PageSource::LastDump { image, offset } => {
                    if found.is_none_or(|(id, _)| id != image) {
                        found = Some((image, self.last.as_ref()?.recipes.get(&name_image(image))?));
                    }
                    resolved.extend(found?.1.slice(offset, len)?.map(ImagePart::Stored));
                }
                PageSource::Pack { pack, offset } => {
                    let (chunk, len) = (ChunkName(pack), len.try_into().ok()?);
                    resolved.push(ImagePart::Stored(Segment::Data { chunk, offset, len }));
                }
            }
        }
        Some(resolved)
    }

    /// Keeps a captured dump whose packs the store has, or is about to get.
    pub(crate) fn remember(&mut self, serial: DumpSerial, dump: CapturedDump) {
        self.index.fit_dumps_of(dump.bytes as usize / PAGE);
        let recipes = dump.recipes.into_iter();
        self.last = Some(LastDump {
            serial,
            tree: dump.tree,
            recipes: recipes
                .map(|(name, r)| (name, SlicedRecipe::new(r)))
                .collect(),
        });
        self.has_lost_packs = false;
    }

    /// Forgets packs that the store lacks, so that the pages that were read are packed again.
    pub(crate) fn forget_packs(&mut self, missing: &[ChunkName]) {
        self.index.forget_packs(missing);
        self.init = None;
    }

    /// Makes the next dump read all pages.
    pub(crate) fn note_lost_packs(&mut self) {
        self.has_lost_packs = true;
    }
}

fn name_image(id: u32) -> Vec<u8> {
    format!("pages-{id}.img").into_bytes()
}
