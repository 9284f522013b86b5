//! The images on this host, as lower layers for sandboxes. Each start of a sandbox calls
//! [`LocalImages::open`], and the daemon's maintenance evicts unused images.
//!
//! See `docs/design/75-images.md`.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::api::space::ImageCache;
use tidepool_proto::image_keys::{ImageKeys, ImageRange, derive_image_key};
use tidepool_proto::{ErrorReason, TreeId};
use tokio_util::task::AbortOnDropHandle;

use crate::disks::loop_device::LoopDevice;
use crate::disks::server::note_start;
use crate::disks::supplier::Supplier;
use crate::error::{Context, HostError, Result};
use crate::images::builder::{ImageBuilder, LoadedImage};
use crate::images::contents::IncompleteImage;
use crate::images::dirs::{ImageDir, ImageForm, Mark};
use crate::images::hook::ImageHook;
use crate::images::room::{ImageRoom, Reading, Space, measure_dir, measure_own_part};
use crate::images::served::{ImageServers, is_serving, list_servers};
use crate::images::space::{ImageSpace, ImageSpaces, MaskReaders};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;

/// How long a freeze waits for files that programs are opening. It has a limit of its own too.
const REQUEST_WAIT: Duration = Duration::from_secs(60);

/// How long an unused image keeps its loop device, its hook or server, and its background fetch.
const KEEP_OPEN: Duration = Duration::from_secs(60);
/// After the daemon's start, no image expires for so long. Its sandboxes may be about to return.
const START_GRACE: Duration = Duration::from_secs(15 * 60);
/// A server ends a moment after its device. An eviction looks so often, and then spares the image.
const SERVER_END_POLL: Duration = Duration::from_millis(20);
const SERVER_END_POLLS: usize = 50;

/// Lists the images of the sandboxes on this host. Returns `None` if the host has ended.
pub(crate) type ListInUse = Box<dyn Fn() -> Option<BTreeSet<TreeId>> + Send + Sync>;

/// The images on this host.
pub struct LocalImages {
    builder: ImageBuilder,
    servers: ImageServers,
    room: Arc<ImageRoom>,
    spaces: Arc<ImageSpaces>,
    started: Instant,
    /// Empty until the daemon knows its sandboxes. Locked during an eviction.
    list_in_use: tokio::sync::Mutex<Option<ListInUse>>,
    slots: Mutex<HashMap<TreeId, Arc<Slot>>>,
    /// The images that are on the disk or on their way to it, for the reports to the store.
    keys: Mutex<ImageKeys>,
}

/// The state of one image in this daemon.
struct Slot {
    /// Locked while the image is made or withdrawn.
    open: tokio::sync::Mutex<Option<OpenImage>>,
    incomplete: Mutex<Weak<IncompleteImage>>,
    last_used: Mutex<Instant>,
}

impl Slot {
    fn new(age: Duration) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            open: tokio::sync::Mutex::default(),
            incomplete: Mutex::default(),
            last_used: Mutex::new(now.checked_sub(age).unwrap_or(now)),
        })
    }

    fn note_use(&self, dir: &ImageDir) {
        *self.last_used.lock() = Instant::now();
        dir.note_use();
    }
}

struct OpenImage {
    dir: ImageDir,
    /// None for an unpacked image.
    device: Option<Arc<LoopDevice>>,
    server: Option<PathBuf>,
    space: Arc<ImageSpace>,
    _filling: Option<AbortOnDropHandle<()>>,
}

/// An image that an overlay can be mounted on. It is not evicted while this lives.
pub(crate) struct ImageInUse {
    pub(crate) lower: PathBuf,
    pub(crate) contents: Vec<PathBuf>,
    /// The directory of the server that shows a served image.
    pub(crate) server: Option<PathBuf>,
    dir: ImageDir,
    slot: Arc<Slot>,
    space: Arc<ImageSpace>,
    /// The reads that had failed before this use.
    failed_reads: u64,
    _device: Option<Arc<LoopDevice>>,
    _hook: Option<Arc<ImageHook>>,
    _start: Option<tempfile::TempPath>,
}

impl ImageInUse {
    /// Fails if a read of the image has found no room during this use. Builds and spare containers
    /// ask, since they have no mask.
    pub(crate) fn check_reads(&self) -> Result<()> {
        if self.space.count_failed_reads() == self.failed_reads {
            return Ok(());
        }
        let text = "a read of the image has failed, because the host's disk has no room for it; \
                    remove sandboxes or add space";
        Err(HostError::unavailable(ErrorReason::NoRoom, text))
    }

    /// Returns the lack of room in place of the result of a start, if a read has found no room.
    /// The runtime may have overlooked the failed read, and a starting sandbox has no mask yet.
    pub(crate) fn check_start<T>(&self, started: Result<T>) -> Result<T> {
        match (self.check_reads(), started) {
            (Err(cause), Err(error)) => Err(cause.with_source(error)),
            (checked, started) => checked.and(started),
        }
    }
}

impl Drop for ImageInUse {
    fn drop(&mut self) {
        self.slot.note_use(&self.dir);
    }
}

impl LocalImages {
    pub(super) fn new(
        builder: ImageBuilder,
        room: Arc<ImageRoom>,
        supplier: Arc<Supplier>,
    ) -> Self {
        let (mut keys, mut images) = (
            ImageKeys::default(),
            builder.dirs.list().unwrap_or_default(),
        );
        for (tree, _) in &images {
            keys.insert(derive_image_key(*tree));
        }
        // An image may lie here in several forms. The form that was used last counts.
        images.sort_by_cached_key(|(_, dir)| Reverse(dir.read_age()));
        let slots = images
            .iter()
            .map(|(tree, dir)| (*tree, Slot::new(dir.read_age())));
        let slots = Mutex::new(slots.collect());
        let (store, spaces) = (builder.store.clone(), ImageSpaces::new(room.clone()));
        let servers = ImageServers::new(store, supplier, spaces.clone(), !builder.is_on_demand);
        images.retain(|(_, dir)| dir.is_served());
        servers.resume(images);
        Self {
            builder,
            servers,
            room,
            spaces,
            started: Instant::now(),
            list_in_use: tokio::sync::Mutex::default(),
            slots,
            keys: Mutex::new(keys),
        }
    }

    /// Returns the images for the next report to the store.
    pub(crate) fn take_next_range(&self) -> ImageRange {
        self.keys.lock().take_next_range()
    }

    pub fn form(&self) -> ImageForm {
        self.builder.form
    }

    pub async fn stage_import(&self) -> Result<StagingDir> {
        self.make_room().await;
        self.builder.dirs.stage_import()
    }

    fn find_slot(&self, tree: TreeId) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        let slot = slots
            .entry(tree)
            .or_insert_with(|| Slot::new(Duration::ZERO));
        slot.clone()
    }

    /// Makes an image usable. In the lazy and the served form, its contents may come later.
    pub(crate) async fn open(&self, tree: TreeId, report: &Reporter) -> Result<ImageInUse> {
        let slot = self.find_slot(tree);
        let mut open = slot.open.lock().await;
        // A complete image needs no server. The sandboxes of a server that has failed are being
        // ended, and start with a new server.
        open.take_if(|OpenImage { dir, server, .. }| {
            (server.as_ref()).is_some_and(|own| dir.has(Mark::Complete) || !is_serving(own))
        });
        let image = match &mut *open {
            Some(image) => image,
            closed => {
                report.progress("fetching the image", 0, None);
                let key = derive_image_key(tree);
                self.keys.lock().insert(key);
                let opened = Box::pin(self.open_dir(tree, &slot)).await;
                let opened = opened.inspect_err(|_| self.keys.lock().remove(key));
                closed.insert(opened.context("fetching the image")?)
            }
        };
        let incomplete = slot.incomplete.lock().upgrade();
        let hook = match (incomplete, self.form()) {
            (Some(image), ImageForm::Lazy) => {
                Some(tasks::spawn_blocking(move || image.ensure_hook()).await??)
            }
            (Some(image), ImageForm::Shared) => {
                image.fetch_all().await.context("fetching the image")?;
                None
            }
            _ => None,
        };
        let (dir, device) = (&image.dir, image.device.as_ref());
        let contents = match (&hook, self.form()) {
            (Some(hook), _) => hook.surround(dir),
            (None, ImageForm::Lazy | ImageForm::Shared) => vec![dir.contents()],
            (None, ImageForm::Served | ImageForm::Whole | ImageForm::Unpacked) => Vec::new(),
        };
        Ok(ImageInUse {
            lower: device.map_or_else(|| dir.rootfs(), |device| device.path.clone()),
            contents,
            server: image.server.clone(),
            dir: dir.clone(),
            slot: slot.clone(),
            space: image.space.clone(),
            failed_reads: image.space.count_failed_reads(),
            _device: image.device.clone(),
            _hook: hook,
            // Without the note, only a slow read before the mount can fail the start.
            _start: (image.server.as_deref()).and_then(|server| note_start(server).ok()),
        })
    }

    async fn open_dir(&self, tree: TreeId, slot: &Slot) -> Result<OpenImage> {
        let (form, dir) = (self.form(), self.builder.dirs.locate(tree, self.form()));
        let (space, mut loaded) = (self.spaces.find(tree, &dir), None);
        if !dir.0.exists() {
            loaded = Some(self.build_image(tree, None, &space).await?);
        } else if dir.has(Mark::Complete) && !dir.has(Mark::Synced) {
            dir.sync_later();
        }
        let (servers, own) = (self.servers.clone(), dir.clone());
        let attached = tasks::spawn_blocking(move || -> Result<_> {
            own.unmark(Mark::Closed)?;
            if own.is_served() {
                return (servers.open(tree, &own)).map(|(device, server)| (Some(device), server));
            }
            let file = (form != ImageForm::Unpacked).then(|| own.erofs());
            let device = file.map(|file| LoopDevice::attach_image(&file)).transpose();
            Ok((device.context("making a loop device")?, None))
        });
        let (device, server) = attached.await??;
        let filling = self.start_filling(tree, &dir, loaded, slot).await?;
        Ok(OpenImage {
            dir,
            device: device.map(Arc::new),
            server,
            space,
            _filling: filling,
        })
    }

    /// Gets a promise for an image, and then makes its directory.
    async fn build_image(
        &self,
        tree: TreeId,
        import: Option<StagingDir>,
        space: &Arc<ImageSpace>,
    ) -> Result<LoadedImage> {
        let (builder, room, space) = (self.builder.clone(), self.room.clone(), space.clone());
        let build = move || {
            let loaded = builder.load(tree)?;
            let root = (import.as_ref()).map(|import| ImageDir(import.path().into()).rootfs());
            builder.build(&loaded, root.as_deref(), (&room, &space))?;
            Ok(loaded)
        };
        tasks::spawn_blocking(build).await?
    }

    /// Starts to serve and to fetch the contents of an image, unless it is complete.
    async fn start_filling(
        &self,
        tree: TreeId,
        dir: &ImageDir,
        loaded: Option<LoadedImage>,
        slot: &Slot,
    ) -> Result<Option<AbortOnDropHandle<()>>> {
        if dir.has(Mark::Complete) || dir.is_served() {
            return Ok(None);
        }
        let builder = self.builder.clone();
        let loaded =
            tasks::spawn_blocking(move || loaded.map_or_else(|| builder.load(tree), Ok)).await??;
        let ImageBuilder { store, dirs, .. } = self.builder.clone();
        let space = self.spaces.find(tree, dir);
        let image = IncompleteImage::new(store, dirs, dir.clone(), loaded, space);
        let listener = image.listen()?;
        *slot.incomplete.lock() = Arc::downgrade(&image);
        let filling = if self.builder.is_on_demand {
            tasks::spawn(image.serve(listener))
        } else {
            tasks::spawn(image.fill(listener))
        };
        Ok(Some(AbortOnDropHandle::new(filling)))
    }

    /// Keeps an image that was imported here if there is room, so that its contents need no fetch.
    pub(super) async fn keep_imported(&self, tree: TreeId, import: StagingDir) -> Result<()> {
        if self.builder.is_on_demand {
            return Ok(tasks::spawn_blocking(move || drop(import)).await?);
        }
        let slot = self.find_slot(tree);
        let dir = self.builder.dirs.locate(tree, self.form());
        let _open = slot.open.lock().await;
        let kept = if dir.0.exists() {
            Ok(tasks::spawn_blocking(move || drop(import)).await?)
        } else {
            self.build_imported(tree, import, dir.clone()).await
        };
        slot.note_use(&dir);
        match kept {
            // The store has the image, so the import has succeeded.
            Err(e) if e.is_no_room() => {
                tracing::info!(image = %tree, error = %e, "cannot keep an imported image here");
                Ok(())
            }
            kept => kept,
        }
    }

    async fn build_imported(&self, tree: TreeId, import: StagingDir, dir: ImageDir) -> Result<()> {
        let (space, servers) = (self.spaces.find(tree, &dir), self.servers.clone());
        let loaded = self.build_image(tree, Some(import), &space).await?;
        self.keys.lock().insert(derive_image_key(tree));
        let fill = move || {
            drop(loaded);
            (dir.is_served().then(|| servers.fetch_all(tree, &dir))).transpose()
        };
        tasks::spawn_blocking(fill).await?.map(drop)
    }

    /// Takes over the incomplete images of an earlier daemon. Programs may be waiting for them.
    pub async fn resume_incomplete(&self) -> Result<()> {
        let mut images = self.builder.dirs.list()?;
        images.retain(|(_, dir)| {
            !dir.has(Mark::Complete) && !dir.has(Mark::Closed) && !dir.is_served()
        });
        let resumed = images.into_iter().map(|(tree, dir)| async move {
            let slot = self.find_slot(tree);
            let mut open = slot.open.lock().await;
            if slot.incomplete.lock().strong_count() > 0 || !dir.0.exists() {
                return Ok(());
            }
            if !matches!(self.form(), ImageForm::Lazy | ImageForm::Shared) {
                // New sandboxes use another directory, so no open image owns this task.
                let filling = self.start_filling(tree, &dir, None, &slot).await?;
                drop(filling.map(AbortOnDropHandle::detach));
            } else if open.is_none() {
                *open = Some(self.open_dir(tree, &slot).await?);
            }
            Ok(())
        });
        futures::future::join_all(resumed)
            .await
            .into_iter()
            .collect()
    }

    /// Waits for the files of an image that programs are opening. They would delay a freeze.
    pub(crate) async fn wait_for_requests(&self, tree: TreeId) {
        let slot = self.slots.lock().get(&tree).cloned();
        let incomplete = slot.and_then(|slot| slot.incomplete.lock().upgrade());
        if let Some(image) = incomplete {
            let _ = tokio::time::timeout(REQUEST_WAIT, image.wait_for_requests()).await;
        }
    }

    /// Measures the images on the disk. The result lacks the host's name.
    pub(crate) async fn measure(&self, in_use: BTreeSet<TreeId>) -> Result<ImageCache> {
        let trees = BTreeSet::from_iter(self.builder.dirs.list()?.into_iter().map(|own| own.0));
        let dir = self.room.images.clone();
        let Space { bytes, inodes } = tasks::spawn_blocking(move || measure_dir(&dir)).await?;
        Ok(ImageCache {
            images: trees.len() as u64,
            in_use: trees.intersection(&in_use).count() as u64,
            bytes,
            inodes,
            ..ImageCache::default()
        })
    }

    /// Lets evictions begin, and lets reads fail for a lack of space.
    pub async fn allow_evictions(&self, list_in_use: ListInUse, mask_readers: MaskReaders) {
        *self.list_in_use.lock().await = Some(list_in_use);
        self.room.note_vain_search();
        self.spaces.mask_readers.get_or_init(|| mask_readers);
    }

    /// Waits until an image needs [`Self::make_room`] for its promise.
    pub async fn wait_for_demand(&self) {
        self.room.has_demand.notified().await;
    }

    /// Evicts unused images, the oldest first, while the disk is crowded or a promise needs that.
    pub async fn make_room(&self) {
        let is_crowded = |free| self.room.is_crowded(free, Space::default());
        if (self.room.read_free().is_ok_and(is_crowded) || !self.room.list_demands().is_empty())
            && let Err(e) = self.evict_unused(None).await
        {
            tracing::warn!(error = %e, "cannot evict an unused image");
        }
    }

    /// Evicts the images that nothing has used for `keep`, and as many more as the disk needs.
    /// Closes other unused images.
    pub async fn evict_unused(&self, keep: Option<Duration>) -> Result<()> {
        let list_in_use = self.list_in_use.lock().await;
        // A sandbox that the list misses has held its image since this moment or later.
        let listed_at = Instant::now();
        let Some(in_use) = list_in_use.as_ref().and_then(|list| list()) else {
            return Ok(());
        };
        let keep = keep.filter(|keep| self.started.elapsed() >= START_GRACE.min(*keep));
        let unused = self.list_unused(&in_use)?;
        // The disk shows the space of an evicted image only a moment later, so this adds it up.
        let (before, mut freed) = (self.room.read_free()?, Space::default());
        let demands = self.select_demands(before, &unused).await?;
        for (tree, dir) in unused {
            let slot = self.find_slot(tree);
            let Ok(mut open) = slot.open.try_lock() else {
                continue;
            };
            // The table holds the slot once, and this function too.
            let is_unused_for =
                |time| Arc::strong_count(&slot) <= 2 && *slot.last_used.lock() + time <= listed_at;
            let is_needless = is_unused_for(Duration::ZERO)
                && self.lacks_space(before.add_freed(freed), &demands);
            if is_needless || keep.is_some_and(is_unused_for) {
                *open = None;
                *slot.incomplete.lock() = Weak::new();
                freed = freed.plus(self.evict_image(tree, dir).await?);
            } else if is_unused_for(KEEP_OPEN) && open.take().is_some() {
                dir.mark(Mark::Closed)?;
            }
        }
        if freed.is_empty() {
            self.room.note_vain_search();
        } else {
            self.room.wait_for_return(before, freed).await;
            self.room.disk.note_evicted_image(freed.bytes);
        }
        self.forget_slots()
    }

    /// Lists the images that are not `in_use`, the oldest first. Notes the use of the others.
    fn list_unused(&self, in_use: &BTreeSet<TreeId>) -> Result<Vec<(TreeId, ImageDir)>> {
        let images = self.builder.dirs.list()?.into_iter();
        let (used, mut unused): (Vec<_>, Vec<_>) = images.partition(|own| in_use.contains(&own.0));
        for (tree, dir) in used {
            self.find_slot(tree).note_use(&dir);
        }
        unused.sort_by_cached_key(|(tree, _)| *self.find_slot(*tree).last_used.lock());
        Ok(unused)
    }

    /// Returns the demands that evictions can meet. No image goes for one that is too large anyway.
    async fn select_demands(
        &self,
        free: Reading,
        unused: &[(TreeId, ImageDir)],
    ) -> Result<Vec<Space>> {
        let mut demands = self.room.list_demands();
        let lacks = demands.iter().map(|own| self.room.count_lack(free, *own));
        let most = lacks.fold(Space::default(), Space::max);
        let mut dirs = Vec::from_iter(unused.iter().map(|(_, dir)| dir.clone()));
        let measure = move || {
            let mut found = Space::default();
            while !most.minus(found).is_empty()
                && let Some(dir) = dirs.pop()
            {
                found = found.plus(measure_dir(&dir.0));
            }
            found
        };
        let evictable = tasks::spawn_blocking(measure).await?;
        demands.retain(|own| self.room.count_lack(free, *own).minus(evictable).is_empty());
        Ok(demands)
    }

    fn lacks_space(&self, free: Reading, demands: &[Space]) -> bool {
        // A demand that has got its promise meanwhile must not count twice.
        let waiting = self.room.list_demands();
        let is_unmet = |own| waiting.contains(own) && !self.room.count_lack(free, *own).is_empty();
        self.room.is_crowded(free, Space::default()) || demands.iter().any(is_unmet)
    }

    /// Returns the space that the image gives back. That is none if a server still shows it.
    async fn evict_image(&self, tree: TreeId, dir: ImageDir) -> Result<Space> {
        let mut polls = 0..SERVER_END_POLLS;
        while list_servers(&dir).iter().any(|server| is_serving(server)) {
            if polls.next().is_none() {
                return Ok(Space::default());
            }
            tokio::time::sleep(SERVER_END_POLL).await;
        }
        let (dirs, servers) = (self.builder.dirs.clone(), self.servers.clone());
        let evict = move || {
            if dir.is_served() {
                servers.forget_image(&dir);
            }
            let freed = measure_own_part(&dir.0);
            dirs.remove(&dir).map(|()| freed)
        };
        let freed = tasks::spawn_blocking(evict).await??;
        self.keys.lock().remove(derive_image_key(tree));
        tracing::info!(image = %tree, "evicted an unused image");
        Ok(freed)
    }

    /// Forgets the images that are not on the disk, and that no task is making.
    fn forget_slots(&self) -> Result<()> {
        let present = BTreeSet::from_iter(self.builder.dirs.list()?.into_iter().map(|own| own.0));
        let is_open = |slot: &Slot| slot.open.try_lock().map_or(true, |open| open.is_some());
        self.slots.lock().retain(|tree, slot| {
            present.contains(tree) || Arc::strong_count(slot) > 1 || is_open(slot)
        });
        Ok(())
    }
}
