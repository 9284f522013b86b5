//! The space that one image has been promised. `builder.rs`, `contents.rs` and `served.rs` ask here
//! before they write. See `docs/design/117-space-for-images.md`.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tidepool_proto::TreeId;

use crate::error::Result;
use crate::images::dirs::ImageDir;
use crate::images::room::{ImageRoom, RoomPromise, Space};

/// Masks the sandboxes of an image, because a read of it is about to fail. Returns false if the
/// host has ended.
pub(crate) type MaskReaders = Box<dyn Fn(TreeId) -> bool + Send + Sync>;

/// The spaces of all open images.
pub(super) struct ImageSpaces {
    pub(super) room: Arc<ImageRoom>,
    /// Empty until the daemon knows its sandboxes.
    pub(super) mask_readers: OnceLock<MaskReaders>,
    by_dir: Mutex<HashMap<PathBuf, Weak<ImageSpace>>>,
}

impl ImageSpaces {
    pub(super) fn new(room: Arc<ImageRoom>) -> Arc<Self> {
        Arc::new(Self {
            room,
            mask_readers: OnceLock::new(),
            by_dir: Mutex::default(),
        })
    }

    /// Returns the space of an image, which all its servers share.
    pub(super) fn find(self: &Arc<Self>, tree: TreeId, dir: &ImageDir) -> Arc<ImageSpace> {
        let mut by_dir = self.by_dir.lock();
        if let Some(known) = by_dir.get(&dir.0).and_then(Weak::upgrade) {
            return known;
        }
        by_dir.retain(|_, space| space.strong_count() > 0);
        let space = Arc::new(ImageSpace {
            all: self.clone(),
            tree,
            rest: Mutex::default(),
            failed_reads: AtomicU64::new(0),
        });
        by_dir.insert(dir.0.clone(), Arc::downgrade(&space));
        space
    }
}

/// The space of one image. Its promise ends when this is dropped.
pub(super) struct ImageSpace {
    all: Arc<ImageSpaces>,
    tree: TreeId,
    rest: Mutex<Rest>,
    failed_reads: AtomicU64,
}

/// The part of an image that is to be written without waiting for reads.
#[derive(Default)]
struct Rest {
    missing: Space,
    promise: Option<RoomPromise>,
}

impl Rest {
    /// Returns the promise, unless others have taken its space.
    fn check_promise(&mut self, next: u64) -> Option<&mut RoomPromise> {
        self.promise.take_if(|promise| !promise.holds(next));
        self.promise.as_mut()
    }

    fn set_missing(&mut self, missing: Space) {
        self.missing = missing;
        self.promise = (self.promise.take()).map(|mut promise| promise.split_off(missing));
    }
}

impl ImageSpace {
    /// Notes how much the image lacks, and gives up any promise beyond that.
    pub(super) fn set_missing(&self, missing: Space) {
        self.rest.lock().set_missing(missing);
    }

    /// Makes sure that the image has a promise for the rest. Blocks.
    ///
    /// # Errors
    /// The reason is `NoRoom`.
    pub(super) fn promise_rest(&self) -> Result<()> {
        let missing = {
            let mut rest = self.rest.lock();
            if rest.missing.bytes == 0 || rest.check_promise(0).is_some() {
                return Ok(());
            }
            rest.missing
        };
        // Reads do not wait for the evictions.
        let promise = self.all.room.promise(missing)?;
        let mut rest = self.rest.lock();
        rest.promise = Some(promise);
        let missing = rest.missing;
        rest.set_missing(missing);
        Ok(())
    }

    /// Lets `write` take so much space: from the image's promise, or else from a new one. Blocks.
    ///
    /// # Errors
    /// The reason is `NoRoom` if `write` has not run.
    pub(super) fn write<T>(&self, space: Space, write: impl FnOnce() -> Result<T>) -> Result<T> {
        if space.is_empty() {
            return write();
        }
        let own = {
            let mut rest = self.rest.lock();
            let promise = rest.check_promise(space.bytes);
            let promise = promise.filter(|promise| promise.space().bytes >= space.bytes);
            promise.map(|promise| promise.split_off(space))
        };
        let part = own.map_or_else(|| self.all.room.promise(space), Ok)?;
        let written = write();
        let mut rest = self.rest.lock();
        if written.is_ok() {
            part.note_written();
            let missing = rest.missing.minus(space);
            rest.set_missing(missing);
        } else if let Some(promise) = &mut rest.promise {
            // The next attempt needs that space again.
            promise.join(part);
            let missing = rest.missing;
            rest.set_missing(missing);
        }
        written
    }

    /// Notes that a part of the rest has been written after [`Self::promise_rest`].
    pub(super) fn note_written(&self, part: Space) {
        let mut rest = self.rest.lock();
        rest.missing = rest.missing.minus(part);
        if let Some(promise) = &mut rest.promise {
            promise.split_off(part).note_written();
        }
    }

    /// As [`Self::note_written`], for all of the rest but the part that is `left`.
    pub(super) fn note_written_except(&self, left: Space) {
        let written = self.rest.lock().missing.minus(left);
        self.note_written(written);
    }

    /// Masks the image's sandboxes for a read that has found no room. Returns false if the read has
    /// to wait instead, since the daemon does not know its sandboxes yet.
    pub(super) fn mask_readers(&self) -> bool {
        let Some(mask) = self.all.mask_readers.get() else {
            return false;
        };
        self.failed_reads.fetch_add(1, SeqCst);
        mask(self.tree)
    }

    pub(super) fn count_failed_reads(&self) -> u64 {
        self.failed_reads.load(SeqCst)
    }
}
