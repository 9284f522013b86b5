//! Stores a machine: the memory, disk and devices of one instant. Only written ranges are copied
//! while the guest is stopped, and packed afterwards. `capturer.rs` takes the steps in their order.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use tidepool_basics::tasks;
use tidepool_fs::dump_tree::DumpTree;
use tidepool_fs::page_files::{Patch, copy_ranges, pack_patches, store_files};
use tidepool_guest::messages::{Request, Serial};
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::{ChunkName, ErrorKind, TreeId};
use tidepool_runtime::vm::{GuestMemory, Shape};
use tidepool_scheduler_core::pages::{PAGE, PageIndex};
use tidepool_scheduler_core::slicing::SlicedRecipe;

use crate::error::{Context, HostError, Obstacle, Result};
use crate::store::transfer::Upload;
use crate::vm::guest::Guest;
use crate::vm::host::{DEVICES, DISK, MEMORY, Proof, VmHost};
use crate::vm::last_saved::LastSaved;
use crate::vm::link::Chunks;

pub(super) const DESCRIPTION: &str = "machine.json";
/// Stands for the devices, the bytes of an image's file and the agent's protocol.
pub(super) const VERSION: u32 = 2;
const PART_BYTES: u64 = 256 << 10;

#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) version: u32,
    /// The version of the QEMU that has saved the devices. Release 0.4 did not store it.
    pub(super) qemu: Option<String>,
    pub(super) shape: Shape,
    pub(super) cpu_vendor: String,
    /// The hash of the image's file. The guest's kernel has cached places in it.
    pub(super) image_digest: String,
    /// The tree of its disk, and the guest's name for that and for its last observation.
    pub(super) upper: TreeId,
    pub(super) serial: Serial,
}

/// The memory and the disk as the store has them. The guest differs by the ranges written since.
pub(super) struct StoredPages {
    memory: Recipe,
    disk: Recipe,
    index: PageIndex,
    /// `memory` is that with which the instance began, although written pages may have been taken.
    is_first: bool,
}

/// A machine on its way to the store.
pub(super) struct Snapshot {
    files: Arc<[Patch; 4]>,
    index: PageIndex,
    /// Programs stand still from then until the wake.
    pub(super) held_at: Instant,
}

/// Pins the packs that were not offered, and returns those that the store lacks.
async fn pin_packs(upload: &Upload, recipes: &[&Recipe]) -> Result<Vec<ChunkName>> {
    let offered = upload.offered();
    let packs = BTreeSet::from_iter(recipes.iter().flat_map(|recipe| recipe.chunks()));
    let packs = Vec::from_iter(packs.into_iter().filter(|pack| !offered.contains(pack)));
    if packs.is_empty() {
        Ok(packs)
    } else {
        upload.pin(&packs).await
    }
}

pub(super) fn copy_pages(
    memory: &GuestMemory,
    ranges: &[Range<u64>],
    mut write: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; PART_BYTES as usize];
    for range in ranges {
        for at in range.clone().step_by(PART_BYTES as usize) {
            let part = &mut buffer[..PART_BYTES.min(range.end - at) as usize];
            memory.read(at, part)?;
            write(part, at)?;
        }
    }
    Ok(())
}

fn count_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

impl StoredPages {
    pub(super) fn of_restore(memory: Recipe, disk: Recipe) -> Self {
        Self {
            memory,
            disk,
            index: PageIndex::default(),
            is_first: false,
        }
    }

    /// Reads the machine that an earlier daemon has stored, if all writes since are still marked.
    pub(super) async fn recover(host: &VmHost, guest: &Guest, machine: TreeId) -> Option<Self> {
        if !LastSaved(&guest.vm).is_base_of_tracking(machine) {
            return None;
        }
        let source = host.store.fetcher();
        let read =
            tasks::spawn_blocking(move || DumpTree::load(machine, source)?.read_recipes(|_| true));
        match read.await.ok()? {
            Ok(mut all) => Some(Self::of_restore(all.remove(MEMORY)?, all.remove(DISK)?)),
            Err(error) => {
                tracing::warn!(%error, "cannot read the last VM snapshot, sending all pages");
                None
            }
        }
    }

    /// Returns `last` if the store still has all of it. Else it sends everything, while the guest runs.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) async fn secure(
        last: Option<Self>,
        host: &VmHost,
        guest: &Arc<Guest>,
        upload: &Upload,
    ) -> Result<Self> {
        if let Some(last) = last
            && pin_packs(upload, &[&last.memory, &last.disk])
                .await?
                .is_empty()
        {
            return Ok(last);
        }
        LastSaved(&guest.vm).clear()?;
        let (key, mut sink) = (host.store.key.clone(), upload.sink());
        let mut pack_all = move |guest: &Guest| -> io::Result<Self> {
            guest
                .vm
                .open_monitor()?
                .take_written_blocks(guest.identity.shape.disk_bytes)?;
            // With a new index, all sandboxes of one template get the same packs for it.
            let mut index = PageIndex::default();
            let mut pack =
                |file| pack_patches(&[Patch::of_whole(file)?], &key, &mut index, &mut sink);
            let memory = pack(guest.vm.open_memory()?.first)?.remove(0);
            let disk = pack(guest.vm.open_disk()?)?.remove(0);
            Ok(Self {
                memory,
                disk,
                index,
                is_first: true,
            })
        };
        guest
            .work(move |guest| pack_all(guest).context("reading the microVM"))
            .await
    }

    /// The guest's disk has to be frozen. The guest needs a wake afterwards. Blocks.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) fn take_snapshot(
        self,
        host: &VmHost,
        guest: &Guest,
        mut description: Description,
    ) -> Result<Snapshot> {
        let (doing, proof) = ("saving the microVM", host.share_proof(&guest.vm));
        let begin = |base: Recipe| -> Result<Patch> {
            Ok(Patch {
                file: host.create_spool(base.len())?,
                base: SlicedRecipe::new(base),
                ranges: Vec::new(),
            })
        };
        let (mut pages, mut blocks) = (begin(self.memory)?, begin(self.disk)?);
        let (memory, disk) = (
            guest.vm.open_memory().context(doing)?,
            guest.vm.open_disk().context(doing)?,
        );
        let (mut monitor, size) = (guest.open_monitor()?, description.shape.disk_bytes);
        description.qemu = Some(monitor.read_version().context(doing)?);
        LastSaved(&guest.vm).clear()?;
        if proof.disk {
            add_blocks(
                host,
                &disk,
                monitor.take_written_blocks(size).context(doing)?,
                &mut blocks,
            )?;
        }

        guest.call::<()>(&Request::Hold, Chunks::None)?;
        let held_at = Instant::now();
        monitor.stop().context(doing)?;
        let devices = monitor.save_devices().context(doing)?;
        pages.ranges = choose_pages(&memory, proof, self.is_first).context(doing)?;
        host.disks
            .space
            .promise(count_bytes(&pages.ranges), "the checkpoint")?;
        copy_pages(&memory, &pages.ranges, |part, at| {
            pages.file.write_all_at(part, at)
        })
        .context(doing)?;
        if !proof.disk {
            add_blocks(host, &disk, std::iter::once(0..size).collect(), &mut blocks)?;
        } else if monitor.has_written_blocks().context(doing)? {
            add_blocks(
                host,
                &disk,
                monitor.take_written_blocks(size).context(doing)?,
                &mut blocks,
            )?;
        }

        let of_bytes = |bytes: &[u8]| {
            let file = host.create_spool(0)?;
            file.write_all_at(bytes, 0)
                .and_then(|()| Patch::of_whole(file))
                .context(doing)
        };
        let description = serde_json::to_vec(&description).map_err(HostError::caused_by)?;
        let files = Arc::new([pages, blocks, of_bytes(&devices)?, of_bytes(&description)?]);
        Ok(Snapshot {
            files,
            index: self.index,
            held_at,
        })
    }
}

fn choose_pages(memory: &GuestMemory, proof: Proof, is_first: bool) -> io::Result<Vec<Range<u64>>> {
    let written = if proof.memory {
        memory.take_written_pages()?
    } else {
        None
    };
    written
        .filter(|_| !is_first)
        .map_or_else(|| memory.list_own_pages(), Ok)
}

fn add_blocks(
    host: &VmHost,
    disk: &File,
    ranges: Vec<Range<u64>>,
    patch: &mut Patch,
) -> Result<()> {
    let allocated = disk.metadata().context("reading a disk")?.blocks() * 512;
    let _space = host
        .disks
        .space
        .promise(allocated.min(count_bytes(&ranges)), "the checkpoint")?;
    copy_ranges(disk, &ranges, &patch.file).context("copying the written blocks")?;
    patch.ranges.extend(ranges);
    Ok(())
}

impl Snapshot {
    /// Returns the machine's tree, its bytes without holes, and the base of the next snapshot.
    #[tracing::instrument(name = "chunk", level = "debug", skip_all)]
    pub(super) async fn upload(
        self,
        host: &VmHost,
        upload: &Upload,
    ) -> Result<(TreeId, u64, StoredPages)> {
        let mut index = self.index;
        // The index may name packs that were collected, or whose upload has failed.
        for _ in 0..2 {
            let (files, key, mut sink) =
                (self.files.clone(), host.store.key.clone(), upload.sink());
            let recipes;
            (recipes, index) = tasks::spawn_blocking(move || {
                (pack_patches(&*files, &key, &mut index, &mut sink), index)
            })
            .await?;
            let mut recipes = recipes.context("packing the pages of the microVM")?;
            let missing = pin_packs(upload, &Vec::from_iter(&recipes)).await?;
            if !missing.is_empty() {
                index.forget_packs(&missing);
                continue;
            }
            let segments = recipes.iter().flat_map(|recipe| &recipe.segments);
            let bytes: u64 = segments
                .filter(|s| matches!(s, Segment::Data { .. }))
                .map(Segment::len)
                .sum();
            index.fit_dumps_of(bytes.min(recipes[0].len()) as usize / PAGE);
            let files = [MEMORY, DISK, DEVICES, DESCRIPTION]
                .into_iter()
                .zip(recipes.clone());
            let (key, mut sink) = (host.store.key.clone(), upload.sink());
            let tree = tasks::spawn_blocking(move || store_files(files, &key, &mut sink)).await?;
            let (memory, disk) = (recipes.remove(0), recipes.remove(0));
            return Ok((
                tree.context("storing the microVM")?,
                bytes,
                StoredPages {
                    memory,
                    disk,
                    index,
                    is_first: false,
                },
            ));
        }
        let text = "the store lacks pages of an earlier machine; try again";
        Err(HostError::new(ErrorKind::Unavailable, text).hindered_by(Obstacle::Collected))
    }
}
