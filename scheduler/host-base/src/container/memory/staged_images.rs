//! Fetches the process images of a checkpoint, once for all forks and restores of it on this host.
//! `staging.rs` calls [`ContainerHost::stage_images`].
//!
//! Large memory stays in the store until it is needed: see `docs/design/58-lazy-memory.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_fs::dump::restore_dump;
use tidepool_fs::dump_tree::DumpTree;
use tidepool_fs::restore::RestoreError;
use tidepool_proto::manifest::{Manifest, ProcessImage};
use tidepool_proto::recipe::Recipe;
use tidepool_proto::{DomainKey, TreeId};
use tidepool_runtime::{Delivery, LazyMemory, LazyPlan, LazyRestore, StoredImages};
use tidepool_runtime::{SandboxSpec, Shortcut};

use crate::container::host::ContainerHost;
use crate::container::memory::dumps::DumpDir;
use crate::container::memory::old_inits::fetch_old_init;
use crate::container::memory::pack_order::EarlierCheckpoint;
use crate::container::memory::packs::CachingSource;
use crate::container::memory::shared_images::{StagedImages, StagedMemory};
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::store::history::restore_error;

/// Extra room for process images: a fixed part, and a part per process for rounding up to pages.
const FIXED_IMAGES: u64 = 1 << 20;
const IMAGE_ROUNDING: u64 = 128 << 10;
/// Copies of pages that were shared must leave a quarter of the limit free, or this much.
const MAX_MARGIN: u64 = 256 << 20;
/// The time after which a restored sandbox gets its remaining pages. A fork never does: it shares
/// them with its siblings.
pub(crate) const FILL_AFTER: Duration = Duration::from_secs(60);

/// The dump, as far as it was read for a plan.
type Dump = DumpTree<CachingSource>;

/// The process images of one container.
pub(crate) struct ImageOrder<'a> {
    pub(crate) processes: ProcessImage,
    /// The container's limit.
    pub(crate) memory_bytes: Option<u64>,
    /// The digest of the init program that they were dumped with.
    pub(crate) init: Option<&'a str>,
    pub(crate) earlier: Option<EarlierCheckpoint>,
    /// The images of its whole group, which are fetched at the same time.
    pub(crate) group: Option<&'a ProcessImage>,
}

impl<'a> ImageOrder<'a> {
    pub(crate) fn of_single(
        manifest: &Manifest,
        processes: &ProcessImage,
        spec: &'a SandboxSpec,
    ) -> Self {
        let sandbox = manifest.sandbox;
        Self {
            processes: processes.clone(),
            memory_bytes: spec.memory_bytes,
            init: spec.init.as_deref(),
            earlier: manifest.parent.map(|id| EarlierCheckpoint { sandbox, id }),
            group: None,
        }
    }

    fn limit(&self) -> u64 {
        self.memory_bytes.unwrap_or(u64::MAX)
    }

    fn limit_with_margin(&self) -> u64 {
        self.limit() - MAX_MARGIN.min(self.limit() / 4)
    }

    /// Returns whether the processes fit their limit if each gets its own copy of `memory`.
    fn fits_unshared(&self, memory: &LazyMemory) -> bool {
        if memory.has_several_processes() {
            self.processes.bytes <= self.limit_with_margin()
        } else {
            self.processes.bytes <= self.limit()
        }
    }
}

/// Each file takes whole pages.
fn count_extra_bytes(processes: &ProcessImage) -> u64 {
    u64::from(processes.count) * IMAGE_ROUNDING + FIXED_IMAGES
}

impl ContainerHost {
    /// Returns the process images of a checkpoint, and how many bytes came from the store.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn stage_images(
        &self,
        order: ImageOrder<'_>,
        report: &Reporter,
    ) -> Result<(Arc<StagedImages>, u64)> {
        let processes = &order.processes;
        report.progress("fetching processes", 0, Some(processes.bytes));
        let slot = self.memory.shared_images.find_slot(processes.tree);
        let mut slot = slot.lock().await;
        let is_whole = |images: &Arc<StagedImages>| {
            (images.lazy.as_ref()).is_none_or(|lazy| lazy.packs.share())
                && (images.eager.as_ref()).is_none_or(|memory| order.fits_unshared(memory))
                && images.dir.probe().is_ok()
        };
        let is_repeated = slot.strong_count() > 0;
        let (images, fetched) = match slot.upgrade().filter(is_whole) {
            Some(images) => (images, 0),
            None => {
                let fetched = self.fetch_images(&order).await;
                let (images, fetched) = fetched.context("restoring process images")?;
                self.install_init(order.init, &images).await?;
                if let Some(lazy) = images.lazy.as_ref().filter(|_| is_repeated) {
                    // A checkpoint that is restored twice is worth the files of its packs.
                    lazy.packs.share();
                }
                (Arc::new(images), fetched)
            }
        };
        *slot = Arc::downgrade(&images);
        self.memory.dumps.keep_for_reuse(images.clone());
        Ok((images, fetched))
    }

    /// Describes the memory that a sandbox gets from a page server.
    pub(crate) fn describe_lazy_restore(
        &self,
        lazy: &StagedMemory,
        spec: &SandboxSpec,
        is_fork: bool,
    ) -> LazyRestore {
        LazyRestore {
            memory: lazy.memory.clone(),
            packs: self.memory.page_servers.packs.dir.clone(),
            // This very build, even if an upgrade has replaced its file.
            server_program: "/proc/self/exe".into(),
            fill_after: (!is_fork).then_some(FILL_AFTER),
            max_copied_bytes: spec.memory_bytes.unwrap_or(u64::MAX) / 8,
            slots: (!is_fork)
                .then(|| lazy.packs.open_slots().map(Arc::new))
                .flatten(),
        }
    }

    /// Makes the directory for images that lack `left_out` bytes.
    async fn make_dir(&self, order: &ImageOrder<'_>, left_out: u64) -> Result<DumpDir> {
        let (own, dumps) = (&order.processes, &self.memory.dumps);
        let bytes = own.bytes.saturating_sub(left_out) + count_extra_bytes(own);
        let all_bytes = order.group.map(|all| all.bytes + count_extra_bytes(all));
        dumps.make_dir_among(bytes, all_bytes, false).await
    }

    async fn fetch_images(&self, order: &ImageOrder<'_>) -> Result<(StagedImages, u64)> {
        let processes = &order.processes;
        let staged = match self.choose_delivery(order) {
            Some(Delivery::Lazy) => self.fetch_lazily(order).await?,
            Some(Delivery::Eager) => self.fetch_for_eager_restore(order).await?,
            None => None,
        };
        if let Some(staged) = staged {
            return Ok(staged);
        }
        let dir = self.make_dir(order, 0).await?;
        let fetched = self.fetch_dump(processes.tree, dir.path()).await?;
        let (lazy, eager) = (None, None);
        Ok((StagedImages { dir, lazy, eager }, fetched))
    }

    /// Returns nothing if CRIU has to copy all memory from files.
    fn choose_delivery(&self, order: &ImageOrder<'_>) -> Option<Delivery> {
        let (bytes, shortcuts) = (order.processes.bytes, self.runtime.resources().shortcuts());
        // Lazy processes share no pages, neither with each other nor with their next child.
        let fits_twice = bytes <= order.limit_with_margin() / 2;
        if bytes < self.lazy_memory_from || bytes > order.limit() {
            None
        } else if fits_twice && shortcuts.is_on(Shortcut::LazyMemory) {
            Some(Delivery::Lazy)
        } else {
            Some(Delivery::Eager)
        }
    }

    /// As [`Self::fetch_lazily`], for memory that the restore writes into the processes.
    async fn fetch_for_eager_restore(
        &self,
        order: &ImageOrder<'_>,
    ) -> Result<Option<(StagedImages, u64)>> {
        let (source, key) = (
            self.memory.page_servers.packs.source(),
            self.store.key.clone(),
        );
        let fetched = source.fetcher.fetched();
        let (tree, least_bytes) = (order.processes.tree, self.lazy_memory_from);
        let plan = move || plan_images(tree, source, &key, least_bytes, Delivery::Eager);
        let planned = (tasks::spawn_blocking(plan).await?).map_err(|e| restore_error(&e))?;
        let planned = planned.filter(|(_, memory, _)| order.fits_unshared(memory));
        let Some((dump, memory, left_out)) = planned else {
            return Ok(None);
        };
        let images = StagedImages {
            dir: self.write_images(order, dump, left_out).await?,
            lazy: None,
            eager: Some(Arc::new(memory)),
        };
        Ok(Some((images, fetched.load(Ordering::Relaxed))))
    }

    /// Writes the files of a dump that lacks `left_out` bytes.
    async fn write_images(
        &self,
        order: &ImageOrder<'_>,
        dump: Dump,
        left_out: u64,
    ) -> Result<DumpDir> {
        let dir = self.make_dir(order, left_out).await?;
        let (key, dest) = (self.store.key.clone(), dir.path());
        let restored = tasks::spawn_blocking(move || dump.restore(&key, &dest));
        restored.await?.map_err(|e| restore_error(&e))?;
        Ok(dir)
    }

    /// Fetches the images without their large memory. Returns nothing if that is not worth it.
    async fn fetch_lazily(&self, order: &ImageOrder<'_>) -> Result<Option<(StagedImages, u64)>> {
        let (packs, space) = (
            self.memory.page_servers.packs.clone(),
            self.disks.space.clone(),
        );
        let (source, key) = (packs.source(), self.store.key.clone());
        let fetched = source.fetcher.fetched();
        let (tree, least_bytes) = (order.processes.tree, self.lazy_memory_from);
        let earlier = order.earlier;
        let planned = tasks::spawn_blocking(move || {
            let planned = plan_images(tree, source, &key, least_bytes, Delivery::Lazy)?;
            let Some((dump, memory, left_out)) = planned else {
                return Ok(None);
            };
            let claim = packs.try_claim(tree, memory.packs(), &space, earlier);
            Ok(claim.map(|claim| (dump, memory, left_out, claim)))
        });
        let planned = planned.await?.map_err(|e| restore_error(&e))?;
        let Some((dump, memory, left_out, claim)) = planned else {
            return Ok(None);
        };
        let images = StagedImages {
            dir: self.write_images(order, dump, left_out).await?,
            lazy: Some(StagedMemory {
                memory: Arc::new(memory),
                packs: Arc::new(claim),
            }),
            eager: None,
        };
        Ok(Some((images, fetched.load(Ordering::Relaxed))))
    }

    /// Makes sure that this host has the init program that the images were dumped with.
    async fn install_init(&self, digest: Option<&str>, images: &StagedImages) -> Result<()> {
        let Some(digest) = digest else {
            return Ok(());
        };
        let inits = self.runtime.resources().inits();
        if let Err(missing) = inits.install_from(&images.dir.path(), digest)
            && !fetch_old_init(&self.images, &self.store.key, inits, digest).await?
        {
            return Err(HostError::from(missing).about_processes());
        }
        Ok(())
    }

    /// Fetches process images, and indexes their pages: the next dump then sends only changed ones.
    async fn fetch_dump(&self, tree: TreeId, dest: PathBuf) -> Result<u64> {
        let key = self.store.key.clone();
        let mut source = self.store.fetcher();
        let fetched = source.fetched();
        let restored = tasks::spawn_blocking(move || {
            restore_dump(tree, &dest, &key, &mut source, Default::default())
        });
        let packs = restored.await?.map_err(|e| restore_error(&e))?;
        self.memory.restored_packs.offer(tree, packs);
        Ok(fetched.load(Ordering::Relaxed))
    }
}

/// Returns a dump without its large memory, that memory, and the bytes by which the dump shrank.
fn plan_images(
    tree: TreeId,
    source: CachingSource,
    key: &DomainKey,
    least_bytes: u64,
    delivery: Delivery,
) -> Result<Option<(Dump, LazyMemory, u64)>, RestoreError> {
    let mut dump = DumpTree::load(tree, source)?;
    dump.fetch_recipes(|_| true)?;
    let stored = StoredImages {
        descriptions: dump.read_files(StoredImages::is_description)?,
        pages: dump.read_recipes(|name| name.starts_with("pages-"))?,
    };
    let plan = stored.plan(least_bytes, delivery);
    let plan = plan.inspect_err(|e| tracing::warn!(error = %e, "cannot plan a restore"));
    let Ok(Some(LazyPlan { memory, replaced })) = plan else {
        return Ok(None);
    };
    for (name, bytes) in &replaced.descriptions {
        dump.write_file(key, name, bytes)?;
    }
    let mut left_out = 0;
    for (name, kept) in replaced.pages {
        left_out += stored.pages.get(&name).map_or(0, Recipe::len) - kept.len();
        dump.write_recipe(key, &name, kept)?;
    }
    Ok(Some((dump, memory, left_out)))
}
