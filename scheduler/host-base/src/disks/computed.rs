//! Makes the disk of a checkpoint from its tree, as a plain file or with a server. Every rollback,
//! fork, restore and failover stages its files so. See `docs/design/37-computed-disks.md`.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, linkat};
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::ext4::{BaseFile, InodeStamps, Layout, LoadedTree, Placement, load_tree};
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::{Shortcut, Shortcuts};
use tokio_util::task::AbortOnDropHandle;

use crate::disks::free_space::{DiskSpace, Promise};
use crate::disks::recent_trees::RecentTrees;
use crate::disks::sandbox_disk::{BASE, Disk, choose_geometry};
use crate::disks::served_disk::ServedDisk;
use crate::disks::server::mount_file;
use crate::disks::supplier::{Base, Supplier};
use crate::error::{Context, HostError, Result};
use crate::store::first_reads::{FirstReads, Subject};
use crate::store::history::restore_error;
use crate::store::transfer::{Fetcher, Store};

/// The contents of a plain disk are fetched in parts of this size.
const BATCH_BYTES: u64 = 8 << 20;
/// The newest plan of a plain disk with so much content stays for a while, for further forks.
const KEPT_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=BATCH_BYTES;
const KEPT_TIME: Duration = Duration::from_secs(60);

/// The part of the work that all disks of one tree and limit share.
struct Plan {
    tree: LoadedTree,
    stamps: Arc<InodeStamps>,
    /// The space that files have allocated beyond their contents. No two disks share it.
    reserved_bytes: u64,
    form: Form,
}

enum Form {
    Served(Arc<Base>),
    /// With the first part of the contents.
    Plain(Layout, Vec<u8>),
}

/// Locked while its plan is made.
type PlanSlot = Arc<Mutex<Weak<Plan>>>;

/// The files on a disk that was just mounted.
pub(crate) struct ComputedFiles {
    pub(crate) index: Arc<TreeIndex>,
    pub(crate) stamps: Arc<InodeStamps>,
    /// Why some files have other inode numbers than at the checkpoint.
    pub(crate) lost_numbers: Option<String>,
    pub(crate) fetched_bytes: u64,
    /// The space that the disk does not share. Keep it until the disk has its room.
    pub(crate) space: Promise,
}

/// The disk to make.
pub(crate) struct DiskOrder {
    pub(crate) sandbox: SandboxId,
    pub(crate) dir: PathBuf,
    pub(crate) tree: TreeId,
    pub(crate) limit: u64,
    /// The least bytes of contents that get a server. `None` if none do.
    pub(crate) lazy_from: Option<u64>,
}

pub struct ComputedDisks {
    pub(crate) supplier: Arc<Supplier>,
    pub recent: Arc<RecentTrees>,
    store: Store,
    space: Arc<DiskSpace>,
    plans: Mutex<HashMap<(TreeId, u64), PlanSlot>>,
    kept: Mutex<Option<AbortOnDropHandle<()>>>,
    is_store_damaged: AtomicBool,
}

/// Switches the shortcut on if this host has FUSE, and returns whether it is on.
pub fn prove_lazy_files(shortcuts: &Shortcuts) -> bool {
    let trial = || {
        mount_file()
            .map(drop)
            .map_err(|e| format!("cannot use /dev/fuse: {e}"))
    };
    shortcuts.prove(Shortcut::LazyFiles, trial)
}

impl ComputedDisks {
    pub(super) fn open(store: &Store, space: Arc<DiskSpace>, sandboxes: &Path) -> Result<Self> {
        Ok(Self {
            supplier: Supplier::start(store.clone(), &space, sandboxes)?,
            recent: RecentTrees::start(),
            store: store.clone(),
            space,
            plans: Mutex::default(),
            kept: Mutex::default(),
            is_store_damaged: AtomicBool::new(false),
        })
    }

    /// While the store reports damage, all contents come first: a restore that lacks some must
    /// fail before it ends the running sandbox.
    pub fn note_store_damage(&self, is_damaged: bool) {
        self.is_store_damaged.store(is_damaged, Relaxed);
    }

    /// Whether a store node has found damaged data, which may be a part of any checkpoint.
    pub fn is_store_damaged(&self) -> bool {
        self.is_store_damaged.load(Relaxed)
    }

    /// Makes and mounts a disk. Blocks.
    pub(crate) fn create(&self, order: &DiskOrder) -> Result<ComputedFiles> {
        let (disk, mut source) = (Disk::new(&order.dir), self.store.fetcher());
        let plan = self.find_or_make_plan(order, &mut source)?;
        let space = self.promise_space(&plan)?;
        let mut image = disk.create_image(order.limit)?;
        match &plan.form {
            Form::Plain(layout, first) => {
                self.write_plain(&image, (layout, first), &plan.tree.index, &mut source)?
            }
            Form::Served(base) => {
                let served;
                (served, image) =
                    ServedDisk::start(&order.dir).context("starting a disk server")?;
                self.supplier.supply(served, base.clone(), plan.clone())?;
            }
        }
        disk.mount_image(&image, order.limit)?;
        let root = std::fs::metadata(disk.root()).context("reading a new disk")?;
        let index = Arc::new(plan.tree.index.for_device(root.dev()));
        self.recent.note(order.sandbox, index.clone());
        Ok(ComputedFiles {
            index,
            stamps: plan.stamps.clone(),
            lost_numbers: describe_renumbered(&plan.tree),
            fetched_bytes: source.fetched().load(Relaxed),
            space,
        })
    }

    /// Writes a whole disk into a file of zeros, for a microVM. Returns its files, and the bytes
    /// that came from the store. Blocks.
    pub(crate) fn write_unmounted(
        &self,
        order: &DiskOrder,
        image: &File,
    ) -> Result<(TreeIndex, u64)> {
        let mut source = self.store.fetcher();
        let plan = self.make_plan(order, &mut source)?;
        let _space = self.promise_space(&plan)?;
        let Plan {
            tree,
            form: Form::Plain(layout, first),
            ..
        } = plan
        else {
            return Err(HostError::failed("only a mounted disk can have a server"));
        };
        self.write_plain(image, (&layout, &first), &tree.index, &mut source)?;
        Ok((tree.index, source.fetched().load(Relaxed)))
    }

    /// Sets the space of one disk aside. Holes take none, and a base has its own.
    fn promise_space(&self, plan: &Plan) -> Result<Promise> {
        let contents = match &plan.form {
            Form::Plain(layout, _) => count_contents(layout),
            Form::Served(_) => 0,
        };
        self.space.promise_disk(contents, plan.reserved_bytes)
    }

    fn write_plain(
        &self,
        image: &File,
        (layout, first): (&Layout, &[u8]),
        index: &TreeIndex,
        source: &mut Fetcher,
    ) -> Result<()> {
        let writing = "writing a disk";
        layout.write_metadata(image).context(writing)?;
        image
            .write_all_at(first, layout.contents().start)
            .context(writing)?;
        for at in layout.contents().step_by(BATCH_BYTES as usize).skip(1) {
            image
                .write_all_at(&fetch_part(layout, at, index, source)?, at)
                .context(writing)?;
        }
        self.supplier.clear_suspects(layout.chunks());
        Ok(())
    }

    /// If the plan has a base, that lies in the disk's directory afterwards.
    fn find_or_make_plan(&self, order: &DiskOrder, source: &mut Fetcher) -> Result<Arc<Plan>> {
        let mut plans = self.plans.lock();
        plans.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.lock().strong_count() > 0);
        let slot = plans.entry((order.tree, order.limit)).or_default().clone();
        drop(plans);
        let mut slot = slot.lock();
        let is_usable = |plan: &Arc<Plan>| match &plan.form {
            _ if self.is_store_damaged() => false,
            Form::Plain(layout, _) => !self.supplier.suspects_any(layout.chunks()),
            Form::Served(base) if self.supplier.suspects_base(&base.file) => false,
            // This fails once the last disk of the base has ended.
            Form::Served(base) => linkat(
                base.file.file(),
                "",
                CWD,
                order.dir.join(BASE),
                AtFlags::EMPTY_PATH,
            )
            .is_ok(),
        };
        if let Some(plan) = slot.upgrade().filter(is_usable) {
            return Ok(plan);
        }
        let plan = Arc::new(self.make_plan(order, source)?);
        *slot = Arc::downgrade(&plan);
        if let Form::Plain(layout, _) = &plan.form
            && KEPT_BYTES.contains(&count_contents(layout))
        {
            let plan = plan.clone();
            *self.kept.lock() = Some(AbortOnDropHandle::new(tasks::spawn(async move {
                tokio::time::sleep(KEPT_TIME).await;
                drop(plan);
            })));
        }
        Ok(plan)
    }

    #[tracing::instrument(level = "debug", skip_all)]
    fn make_plan(&self, order: &DiskOrder, source: &mut Fetcher) -> Result<Plan> {
        let geometry = choose_geometry(order.limit)?;
        // A plain disk reads everything from the store, and so finds any damage in time.
        let lazy_from = order.lazy_from.filter(|_| !self.is_store_damaged());
        let known = self.recent.find(order.sandbox, order.tree);
        let known = known.filter(|index| lazy_from.is_some_and(|least| index.bytes() >= least));
        let tree = tracing::debug_span!("load")
            .in_scope(|| load_tree(order.tree, geometry, known.as_deref(), source));
        let tree = tree.map_err(|e| restore_error(&e))?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = (now.as_secs() as i64, now.subsec_nanos());
        let placement = tracing::debug_span!("place")
            .in_scope(|| Placement::of_tree(&tree.index, geometry, source));
        let placement = placement.map_err(|e| restore_error(&e))?;
        let reserved_bytes = placement.count_reserved();
        let (stamps, form) = match self.reserve_base(lazy_from, &placement) {
            Some(space) => {
                let writing = "writing the base of a disk";
                let file = File::create_new(order.dir.join(BASE)).context(writing)?;
                let layout = placement
                    .encode_into(now, &file)
                    .map_err(|e| restore_error(&e))?;
                let base = BaseFile::create(file, &layout).context(writing)?;
                let reads = FirstReads::new(self.store.clone(), Subject::Disk, order.tree);
                let base = Base::new(base, Some(space), Some(reads));
                (layout.stamps, Form::Served(base))
            }
            None => {
                let layout = placement.encode(now).map_err(|e| restore_error(&e))?;
                let first = fetch_part(&layout, layout.contents().start, &tree.index, source)?;
                (layout.stamps.clone(), Form::Plain(layout, first))
            }
        };
        Ok(Plan {
            tree,
            stamps,
            reserved_bytes,
            form,
        })
    }

    /// Returns the space for a base, if the disk is to have a server.
    fn reserve_base(&self, lazy_from: Option<u64>, placement: &Placement<'_>) -> Option<Promise> {
        let (bytes, is_doubtful) = (
            placement.count_contents(),
            self.supplier.suspects_any(placement.chunks()),
        );
        // A base keeps the space of files that are deleted or written over.
        if bytes < lazy_from? || is_doubtful || self.space.is_short().ok()? {
            return None;
        }
        self.space.promise(bytes, "the base of a disk").ok()
    }
}

fn count_contents(layout: &Layout) -> u64 {
    layout.contents().end - layout.contents().start
}

fn fetch_part(
    layout: &Layout,
    at: u64,
    index: &TreeIndex,
    source: &mut Fetcher,
) -> Result<Vec<u8>> {
    let range = at..layout.contents().end.min(at + BATCH_BYTES);
    layout
        .fetch_contents(range, index, source)
        .map_err(|e| restore_error(&e))
}

fn describe_renumbered(tree: &LoadedTree) -> Option<String> {
    let cause = match tree.renumbered {
        _ if tree.lacks_numbers => "an earlier release saved these files without",
        0 => return None,
        count => &format!("the disk could not give {count} files"),
    };
    Some(format!(
        "{cause} their inode numbers; restart programs that compare them"
    ))
}
