//! The images on this host, as lower layers for sandboxes. Each start of a sandbox calls
//! [`LocalImages::open`], and the daemon's maintenance evicts unused images.
//!
//! See `docs/design/75-images.md`.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::erofs::ImageTree;
use tidepool_proto::TreeId;
use tidepool_proto::api::space::ImageCache;
use tidepool_proto::image_keys::{ImageKeys, ImageRange, derive_image_key};
use tokio_util::task::AbortOnDropHandle;

use crate::config::ImageFetch;
use crate::disks::loop_device::LoopDevice;
use crate::disks::supplier::Supplier;
use crate::error::{Context, Result};
use crate::images::builder::ImageBuilder;
use crate::images::contents::IncompleteImage;
use crate::images::dirs::{ImageDir, ImageForm, Mark};
use crate::images::hook::ImageHook;
use crate::images::room::{ImageRoom, Space, measure_dir};
use crate::images::served::{ImageServers, is_serving, list_servers};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;

/// How long a freeze waits for files that programs are opening. It has a limit of its own too.
const REQUEST_WAIT: Duration = Duration::from_secs(60);

/// How long an unused image keeps its loop device, its hook or server, and its background fetch.
const KEEP_OPEN: Duration = Duration::from_secs(60);
/// A server ends a moment after its device. An eviction looks so often, and then spares the image.
const SERVER_END_POLL: Duration = Duration::from_millis(20);
const SERVER_END_POLLS: usize = 50;

/// Lists the images of the sandboxes on this host. Returns `None` if the host has ended.
pub(crate) type ListInUse = Box<dyn Fn() -> Option<BTreeSet<TreeId>> + Send + Sync>;

/// The images on this host.
pub(crate) struct LocalImages {
    builder: ImageBuilder,
    servers: ImageServers,
    room: ImageRoom,
    /// Empty until the daemon knows its sandboxes. Locked during an eviction.
    list_in_use: tokio::sync::Mutex<Option<ListInUse>>,
    /// Contents are fetched only when a program opens them.
    is_on_demand: bool,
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

impl Default for Slot {
    fn default() -> Self {
        Self {
            open: tokio::sync::Mutex::default(),
            incomplete: Mutex::default(),
            last_used: Mutex::new(Instant::now()),
        }
    }
}

struct OpenImage {
    dir: ImageDir,
    /// None for an unpacked image.
    device: Option<LoopDevice>,
    server: Option<PathBuf>,
    _filling: Option<AbortOnDropHandle<()>>,
}

/// An image that an overlay can be mounted on. It is not evicted while this lives.
pub(crate) struct ImageInUse {
    pub(crate) lower: PathBuf,
    pub(crate) contents: Vec<PathBuf>,
    /// The directory of the server that shows a served image.
    pub(crate) server: Option<PathBuf>,
    slot: Arc<Slot>,
    _hook: Option<Arc<ImageHook>>,
}

impl Drop for ImageInUse {
    fn drop(&mut self) {
        *self.slot.last_used.lock() = Instant::now();
    }
}

impl LocalImages {
    pub(super) fn new(
        builder: ImageBuilder,
        room: ImageRoom,
        supplier: Arc<Supplier>,
        fetch: ImageFetch,
    ) -> Self {
        let (mut keys, mut images) = (
            ImageKeys::default(),
            builder.dirs.list().unwrap_or_default(),
        );
        for (tree, _) in &images {
            keys.insert(derive_image_key(*tree));
        }
        let slots = images.iter().map(|(tree, _)| (*tree, Arc::default()));
        let slots = Mutex::new(slots.collect());
        let servers = ImageServers::new(builder.store.clone(), supplier, fetch == ImageFetch::All);
        images.retain(|(_, dir)| dir.is_served());
        servers.resume(images);
        Self {
            is_on_demand: fetch == ImageFetch::Used && builder.form.is_lazy(),
            builder,
            servers,
            room,
            list_in_use: tokio::sync::Mutex::default(),
            slots,
            keys: Mutex::new(keys),
        }
    }

    /// Returns the images for the next report to the store.
    pub(crate) fn take_next_range(&self) -> ImageRange {
        self.keys.lock().take_next_range()
    }

    pub(crate) fn form(&self) -> ImageForm {
        self.builder.form
    }

    pub(crate) async fn stage_import(&self) -> Result<StagingDir> {
        self.make_room().await;
        self.builder.dirs.stage_import()
    }

    fn find_slot(&self, tree: TreeId) -> Arc<Slot> {
        self.slots.lock().entry(tree).or_default().clone()
    }

    /// Makes an image usable. In the lazy and the served form, its contents may come later.
    pub(crate) async fn open(&self, tree: TreeId, report: &Reporter) -> Result<ImageInUse> {
        let slot = self.find_slot(tree);
        let mut open = slot.open.lock().await;
        // The sandboxes of a server that has failed are being ended, and start with a new server.
        open.take_if(|image| image.server.as_ref().is_some_and(|own| !is_serving(own)));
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
            slot: slot.clone(),
            _hook: hook,
        })
    }

    async fn open_dir(&self, tree: TreeId, slot: &Slot) -> Result<OpenImage> {
        let (form, dir) = (self.form(), self.builder.dirs.locate(tree, self.form()));
        let mut loaded = None;
        if !dir.0.exists() {
            loaded = Some(self.build_image(tree, None).await?);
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
            device,
            server,
            _filling: filling,
        })
    }

    /// Makes room for an image, and then its directory. Returns its tree.
    async fn build_image(&self, tree: TreeId, import: Option<StagingDir>) -> Result<ImageTree> {
        let builder = self.builder.clone();
        let loaded = tasks::spawn_blocking(move || builder.load(tree)).await??;
        let _coming =
            (self.room).announce(Space::of_image(&loaded, self.form(), self.is_on_demand));
        self.make_room().await;
        let builder = self.builder.clone();
        let build = move || {
            let root = (import.as_ref()).map(|import| ImageDir(import.path().into()).rootfs());
            builder.build(&loaded, root.as_deref()).map(|()| loaded)
        };
        tasks::spawn_blocking(build).await?
    }

    /// Starts to serve and to fetch the contents of an image, unless it is complete.
    async fn start_filling(
        &self,
        tree: TreeId,
        dir: &ImageDir,
        loaded: Option<ImageTree>,
        slot: &Slot,
    ) -> Result<Option<AbortOnDropHandle<()>>> {
        if dir.has(Mark::Complete) || dir.is_served() {
            return Ok(None);
        }
        let builder = self.builder.clone();
        let loaded =
            tasks::spawn_blocking(move || loaded.map_or_else(|| builder.load(tree), Ok)).await??;
        let ImageBuilder { store, dirs, .. } = self.builder.clone();
        let image = IncompleteImage::new(store, dirs, dir.clone(), loaded);
        let listener = image.listen()?;
        *slot.incomplete.lock() = Arc::downgrade(&image);
        let filling = if self.is_on_demand {
            tasks::spawn(image.serve(listener))
        } else {
            tasks::spawn(image.fill(listener))
        };
        Ok(Some(AbortOnDropHandle::new(filling)))
    }

    /// Keeps an image that was imported here, so that its contents need no fetch.
    pub(super) async fn keep_imported(&self, tree: TreeId, import: StagingDir) -> Result<()> {
        if self.is_on_demand {
            return Ok(tasks::spawn_blocking(move || drop(import)).await?);
        }
        let (slot, dir) = (
            self.find_slot(tree),
            self.builder.dirs.locate(tree, self.form()),
        );
        let _open = slot.open.lock().await;
        *slot.last_used.lock() = Instant::now();
        if dir.0.exists() {
            return Ok(tasks::spawn_blocking(move || drop(import)).await?);
        }
        let (loaded, servers) = (
            self.build_image(tree, Some(import)).await?,
            self.servers.clone(),
        );
        let fill = move || {
            drop(loaded);
            dir.is_served().then(|| servers.fetch_all(&dir)).transpose()
        };
        tasks::spawn_blocking(fill).await??;
        self.keys.lock().insert(derive_image_key(tree));
        Ok(())
    }

    /// Takes over the incomplete images of an earlier daemon. Programs may be waiting for them.
    pub(crate) async fn resume_incomplete(&self) -> Result<()> {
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

    /// Lets evictions begin.
    pub(crate) async fn allow_evictions(&self, list_in_use: ListInUse) {
        *self.list_in_use.lock().await = Some(list_in_use);
    }

    /// Evicts unused images one by one, the oldest first, while the disk is crowded.
    pub(crate) async fn make_room(&self) {
        if self.room.is_crowded()
            && let Err(e) = self.evict_unused(None).await
        {
            tracing::warn!(error = %e, "cannot evict an unused image");
        }
    }

    /// Evicts the images that nothing has used for `keep`, and as many more as the disk needs.
    /// Closes other unused images.
    pub(crate) async fn evict_unused(&self, keep: Option<Duration>) -> Result<()> {
        let list_in_use = self.list_in_use.lock().await;
        // A sandbox that the list misses has held its image since this moment or later.
        let listed_at = Instant::now();
        let Some(in_use) = list_in_use.as_ref().and_then(|list| list()) else {
            return Ok(());
        };
        let mut images = self.builder.dirs.list()?;
        images.sort_by_cached_key(|(tree, _)| *self.find_slot(*tree).last_used.lock());
        for (tree, dir) in images {
            let slot = self.find_slot(tree);
            if in_use.contains(&tree) {
                *slot.last_used.lock() = Instant::now();
                continue;
            }
            let Ok(mut open) = slot.open.try_lock() else {
                continue;
            };
            // The table holds the slot once, and this function too.
            let is_unused_for =
                |time| Arc::strong_count(&slot) <= 2 && *slot.last_used.lock() + time <= listed_at;
            let is_needless = is_unused_for(Duration::ZERO) && self.room.is_crowded();
            if is_needless || keep.is_some_and(is_unused_for) {
                *open = None;
                *slot.incomplete.lock() = Weak::new();
                self.evict_image(tree, dir).await?;
            } else if is_unused_for(KEEP_OPEN) && open.take().is_some() {
                dir.mark(Mark::Closed)?;
            }
        }
        self.forget_slots()
    }

    async fn evict_image(&self, tree: TreeId, dir: ImageDir) -> Result<()> {
        let mut polls = 0..SERVER_END_POLLS;
        while list_servers(&dir).iter().any(|server| is_serving(server)) {
            if polls.next().is_none() {
                return Ok(());
            }
            tokio::time::sleep(SERVER_END_POLL).await;
        }
        let (dirs, servers) = (self.builder.dirs.clone(), self.servers.clone());
        let evict = move || {
            if dir.is_served() {
                servers.forget_image(&dir);
            }
            dirs.remove(&dir)
        };
        tasks::spawn_blocking(evict).await??;
        self.keys.lock().remove(derive_image_key(tree));
        self.room.disk.note_freed_space();
        tracing::info!(image = %tree, "evicted an unused image");
        Ok(())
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
