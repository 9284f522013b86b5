//! The images on this host, as lower layers for sandboxes. Each start of a sandbox calls
//! [`LocalImages::open`], and the daemon's maintenance evicts unused images.
//!
//! See `docs/design/75-images.md`.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::TreeKind;
use tidepool_fs::erofs::{ImageTree, write_metadata, write_whole};
use tidepool_fs::restore::{RestoreOptions, restore_tree};
use tidepool_proto::TreeId;
use tidepool_proto::image_keys::{ImageKeys, ImageRange, derive_image_key};
use tokio_util::task::AbortOnDropHandle;

use crate::config::ImageFetch;
use crate::disks::loop_device::LoopDevice;
use crate::error::{Context, Result};
use crate::images::contents::IncompleteImage;
use crate::images::dirs::{ImageDir, ImageDirs, ImageForm, Mark};
use crate::images::hook::ImageHook;
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::history::restore_error;
use crate::store::transfer::Store;

/// How long a freeze waits for files that programs are opening. It has a limit of its own too.
const REQUEST_WAIT: Duration = Duration::from_secs(60);

/// How long an unused image that never becomes complete keeps its hook, its device and its tree.
const KEEP_OPEN: Duration = Duration::from_secs(60);

/// Images make room in this order: those that nothing has used for so long.
const EVICTION_AGES: [Duration; 4] = [
    Duration::from_secs(3600),
    Duration::from_secs(300),
    Duration::from_secs(30),
    Duration::ZERO,
];

/// Lists the images of the sandboxes on this host. Returns `None` if the host has ended.
pub(crate) type ListInUse = Box<dyn Fn() -> Option<BTreeSet<TreeId>> + Send + Sync>;

/// The images on this host.
pub(crate) struct LocalImages {
    builder: ImageBuilder,
    /// The images have a file system of their own, which only evictions can relieve.
    has_own_volume: bool,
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

struct OpenImage {
    dir: ImageDir,
    /// None for an unpacked image.
    device: Option<LoopDevice>,
    _filling: Option<AbortOnDropHandle<()>>,
}

/// An image that an overlay can be mounted on. It is not evicted while this lives.
pub(crate) struct ImageInUse {
    pub(crate) lower: PathBuf,
    pub(crate) contents: Vec<PathBuf>,
    slot: Arc<Slot>,
    _hook: Option<Arc<ImageHook>>,
}

impl Drop for ImageInUse {
    fn drop(&mut self) {
        *self.slot.last_used.lock() = Instant::now();
    }
}

impl LocalImages {
    pub(crate) fn new(
        store: Store,
        dirs: ImageDirs,
        form: ImageForm,
        fetch: ImageFetch,
        has_own_volume: bool,
    ) -> Self {
        let mut keys = ImageKeys::default();
        for (tree, _) in dirs.list().unwrap_or_default() {
            keys.insert(derive_image_key(tree));
        }
        Self {
            is_on_demand: fetch == ImageFetch::Used && form == ImageForm::Lazy,
            builder: ImageBuilder { store, dirs, form },
            has_own_volume,
            list_in_use: tokio::sync::Mutex::default(),
            slots: Mutex::default(),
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
        let new = || Slot {
            open: tokio::sync::Mutex::default(),
            incomplete: Mutex::default(),
            last_used: Mutex::new(Instant::now()),
        };
        let mut slots = self.slots.lock();
        slots.entry(tree).or_insert_with(|| new().into()).clone()
    }

    /// Makes an image usable. In the lazy form, its contents may still be on their way.
    pub(crate) async fn open(&self, tree: TreeId, report: &Reporter) -> Result<ImageInUse> {
        let slot = self.find_slot(tree);
        let mut open = slot.open.lock().await;
        let image = match &mut *open {
            Some(image) => image,
            closed => {
                report.progress("fetching the image", 0, None);
                Box::pin(self.make_room()).await;
                let key = derive_image_key(tree);
                self.keys.lock().insert(key);
                let opened = self.open_dir(tree, self.form(), &slot).await;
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
            (None, ImageForm::Whole | ImageForm::Unpacked) => Vec::new(),
        };
        Ok(ImageInUse {
            lower: device.map_or_else(|| dir.rootfs(), |device| device.path.clone()),
            contents,
            slot: slot.clone(),
            _hook: hook,
        })
    }

    async fn open_dir(&self, tree: TreeId, form: ImageForm, slot: &Slot) -> Result<OpenImage> {
        let (builder, dir) = (self.builder.clone(), self.builder.dirs.locate(tree, form));
        let opened = tasks::spawn_blocking(move || -> Result<_> {
            let mut loaded = None;
            dir.unmark(Mark::Closed)?;
            if !dir.0.exists() {
                loaded = builder.build(tree, None)?;
            } else if dir.has(Mark::Complete) && !dir.has(Mark::Synced) {
                dir.sync_later();
            }
            let device = (form != ImageForm::Unpacked).then(|| dir.erofs());
            let device = device
                .map(|file| LoopDevice::attach_image(&file))
                .transpose();
            Ok((device.context("making a loop device")?, loaded, dir))
        });
        let (device, loaded, dir) = opened.await??;
        let filling = self.start_filling(tree, &dir, loaded, slot).await?;
        Ok(OpenImage {
            dir,
            device,
            _filling: filling,
        })
    }

    /// Starts to serve and to fetch the contents of an image, unless it is complete.
    async fn start_filling(
        &self,
        tree: TreeId,
        dir: &ImageDir,
        loaded: Option<ImageTree>,
        slot: &Slot,
    ) -> Result<Option<AbortOnDropHandle<()>>> {
        if dir.has(Mark::Complete) {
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
        let (slot, builder) = (self.find_slot(tree), self.builder.clone());
        let _open = slot.open.lock().await;
        *slot.last_used.lock() = Instant::now();
        let kept = tasks::spawn_blocking(move || -> Result<()> {
            if !builder.dirs.locate(tree, builder.form).0.exists() {
                builder.build(tree, Some(&ImageDir(import.path().into()).rootfs()))?;
            }
            Ok(())
        });
        kept.await??;
        self.keys.lock().insert(derive_image_key(tree));
        Ok(())
    }

    /// Takes over the incomplete images of an earlier daemon. Programs may be waiting for them.
    pub(crate) async fn resume_incomplete(&self) -> Result<()> {
        let mut images = self.builder.dirs.list()?;
        images.retain(|(_, dir)| !dir.has(Mark::Complete) && !dir.has(Mark::Closed));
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
                *open = Some(self.open_dir(tree, self.form(), &slot).await?);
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
        let incomplete = self.find_slot(tree).incomplete.lock().upgrade();
        if let Some(image) = incomplete {
            let _ = tokio::time::timeout(REQUEST_WAIT, image.wait_for_requests()).await;
        }
    }

    /// Lets evictions begin.
    pub(crate) async fn allow_evictions(&self, list_in_use: ListInUse) {
        *self.list_in_use.lock().await = Some(list_in_use);
    }

    /// Evicts unused images, the oldest first, while the images' own file system is crowded.
    pub(crate) async fn make_room(&self) {
        for age in EVICTION_AGES {
            if !self.has_own_volume || !self.builder.dirs.is_crowded() {
                return;
            }
            if let Err(e) = self.evict_unused(age).await {
                tracing::warn!(error = %e, "cannot evict an unused image");
            }
        }
    }

    /// Removes the images that nothing has used for `keep`, and closes incomplete ones sooner.
    pub(crate) async fn evict_unused(&self, keep: Duration) -> Result<()> {
        let list_in_use = self.list_in_use.lock().await;
        // A sandbox that the list misses has held its image since this moment or later.
        let listed_at = Instant::now();
        let Some(in_use) = list_in_use.as_ref().and_then(|list| list()) else {
            return Ok(());
        };
        let mut has_evicted = false;
        for (tree, dir) in self.builder.dirs.list()? {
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
                |time| Arc::strong_count(&slot) <= 2 && *slot.last_used.lock() + time < listed_at;
            if !is_unused_for(keep) {
                if self.is_on_demand && is_unused_for(KEEP_OPEN) && open.take().is_some() {
                    dir.mark(Mark::Closed)?;
                }
                continue;
            }
            *open = None;
            *slot.incomplete.lock() = Weak::new();
            let dirs = self.builder.dirs.clone();
            let withdrawn = tasks::spawn_blocking(move || dirs.withdraw(&dir)).await??;
            self.keys.lock().remove(derive_image_key(tree));
            drop(open);
            tasks::spawn_blocking(move || drop(withdrawn)).await?;
            tracing::info!(image = %tree, "evicted an unused image");
            has_evicted = true;
        }
        if has_evicted {
            let dirs = self.builder.dirs.clone();
            tasks::spawn_blocking(move || dirs.sweep_pool()).await??;
        }
        Ok(())
    }
}

/// Makes the directories of images. Its functions block.
#[derive(Clone)]
struct ImageBuilder {
    store: Store,
    dirs: ImageDirs,
    form: ImageForm,
}

impl ImageBuilder {
    fn load(&self, tree: TreeId) -> Result<ImageTree> {
        ImageTree::load(tree, &mut self.store.fetcher()).map_err(|e| restore_error(&e))
    }

    /// Makes an image, with the files of its `import` if there is one. Returns its tree if it still
    /// lacks contents.
    fn build(&self, tree: TreeId, import: Option<&Path>) -> Result<Option<ImageTree>> {
        let (staged, dir) = self.dirs.stage()?;
        let mut source = self.store.fetcher();
        let create = || File::create(dir.erofs()).context("making the image's file");
        let mut incomplete = None;
        match (self.form, import) {
            (ImageForm::Unpacked, Some(import)) => {
                fs::rename(import, dir.rootfs()).context("moving the unpacked image")?;
            }
            (ImageForm::Unpacked, None) => {
                let options = RestoreOptions {
                    kind: TreeKind::Image,
                    ..RestoreOptions::default()
                };
                restore_tree(tree, &dir.rootfs(), &mut source, options)
                    .map_err(|e| restore_error(&e))?;
            }
            (ImageForm::Whole, _) => write_whole(&self.load(tree)?, &create()?, &mut source)
                .map_err(|e| restore_error(&e))?,
            (ImageForm::Lazy | ImageForm::Shared, _) => {
                let loaded = self.load(tree)?;
                write_metadata(&loaded, &create()?).map_err(|e| restore_error(&e))?;
                let is_complete =
                    import.is_some_and(|root| self.move_contents(&loaded, root, &dir));
                incomplete = (!is_complete).then_some(loaded);
            }
        }
        if incomplete.is_none() {
            dir.mark(Mark::Complete)?;
        }
        let place = self.dirs.locate(tree, self.form);
        self.dirs.place(staged, &place)?;
        if place.has(Mark::Complete) {
            place.sync_later();
        }
        Ok(incomplete)
    }

    /// Takes the contents from an import. Returns false if some could not be, such as those with
    /// too long a path.
    fn move_contents(&self, tree: &ImageTree, import: &Path, dir: &ImageDir) -> bool {
        let missing = tree.contents().iter().filter(|content| {
            let path = import.join(OsStr::from_bytes(&tree.find_path(content)));
            !self.dirs.share_content(dir, &content.name)
                && self.dirs.move_content(dir, &content.name, &path).is_err()
        });
        missing.count() == 0
    }
}
