//! The served form of an image: a disk server shows the whole form while its contents arrive.
//! `local.rs` calls this. See `docs/design/75-images.md`.
//!
//! Each server has a directory inside the image's, with a hard link to the image's file as its
//! base. A server outlives its daemon, and ends with the last mount of its loop device.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_fs::ext4::{BaseFile, PIECE_BYTES};
use tidepool_proto::TreeId;

use crate::disks::loop_device::LoopDevice;
use crate::disks::sandbox_disk::{BASE, DEVICE_LINK, IMAGE};
use crate::disks::served_disk::ServedDisk;
use crate::disks::supplier::{Base, ImageBase, Supplier};
use crate::error::{Context, Result};
use crate::images::dirs::{ImageDir, Mark};
use crate::images::held_chunks::{HeldChunks, HeldFirst};
use crate::images::room::Space;
use crate::images::space::{ImageSpace, ImageSpaces};
use crate::store::first_reads::{FirstReads, Subject};
use crate::store::history::restore_error;
use crate::store::transfer::Store;

const SERVER_PREFIX: &str = "server-";
/// The pieces of one fetch for which a start waits.
const BATCH_PIECES: usize = 256;

/// Starts and supplies the servers of images. Its functions block.
#[derive(Clone)]
pub(super) struct ImageServers {
    store: Store,
    supplier: Arc<Supplier>,
    held: Arc<HeldChunks>,
    spaces: Arc<ImageSpaces>,
    wants_all: bool,
}

/// One image, as the supplier sees it.
struct ServedImage {
    servers: ImageServers,
    tree: TreeId,
    dir: ImageDir,
    space: Arc<ImageSpace>,
}

/// Removes the directory of a server when it is dropped, if the server has ended.
struct ServerDir(PathBuf);

impl Drop for ServerDir {
    fn drop(&mut self) {
        if !is_serving(&self.0) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

pub(super) fn is_serving(server: &Path) -> bool {
    // In doubt, sandboxes still read from it.
    ServedDisk::open(server).map_or(true, |disk| disk.is_some_and(|disk| disk.is_in_use()))
}

pub(super) fn list_servers(dir: &ImageDir) -> Vec<PathBuf> {
    let entries = fs::read_dir(&dir.0).into_iter().flatten().flatten();
    let own = entries.filter(|e| e.file_name().to_string_lossy().starts_with(SERVER_PREFIX));
    own.map(|entry| entry.path()).collect()
}

fn open_base(dir: &ImageDir) -> Result<BaseFile> {
    let file = File::options().read(true).write(true).open(dir.erofs());
    file.and_then(BaseFile::open).context("opening an image")
}

impl ImageServers {
    pub(super) fn new(
        store: Store,
        supplier: Arc<Supplier>,
        spaces: Arc<ImageSpaces>,
        wants_all: bool,
    ) -> Self {
        Self {
            held: Arc::new(HeldChunks::new(store.key.clone())),
            store,
            supplier,
            spaces,
            wants_all,
        }
    }

    /// Supplies the servers of an earlier daemon, and learns the chunks of its images.
    pub(super) fn resume(&self, images: Vec<(TreeId, ImageDir)>) {
        for (tree, dir) in &images {
            for server in list_servers(dir).into_iter().map(ServerDir) {
                if let Ok(Some(disk)) = ServedDisk::open(&server.0)
                    && disk.is_in_use()
                    && let Err(error) = self.supply(*tree, dir, disk, server)
                {
                    tracing::error!(image = %tree, %error, "cannot supply an image");
                }
            }
        }
        let held = self.held.clone();
        tasks::spawn_blocking(move || {
            for (_, dir) in images {
                if let Ok(Ok(chunks)) = open_base(&dir).map(|base| base.list_arrived_chunks()) {
                    held.note_chunks(&dir.erofs(), &chunks);
                }
            }
        });
    }

    /// Returns a device that shows an image, and the directory of its server if it needs one.
    pub(super) fn open(
        &self,
        tree: TreeId,
        dir: &ImageDir,
    ) -> Result<(LoopDevice, Option<PathBuf>)> {
        // A start must fail before a program reads what the store has lost.
        if !dir.has(Mark::Complete) && self.supplier.suspects_base(&open_base(dir)?) {
            self.fetch_all(tree, dir)?;
        }
        if dir.has(Mark::Complete) {
            let device = LoopDevice::attach_image(&dir.erofs());
            return Ok((device.context("making a loop device")?, None));
        }
        let name = format!("{SERVER_PREFIX}{:016x}", rand::random::<u64>());
        let server = ServerDir(dir.0.join(name));
        let path = server.0.clone();
        let (disk, device) = start_server(dir, &path).context("starting the server of an image")?;
        self.supply(tree, dir, disk, server)?;
        Ok((device, Some(path)))
    }

    fn supply(&self, tree: TreeId, dir: &ImageDir, disk: ServedDisk, own: ServerDir) -> Result<()> {
        let reads = FirstReads::new(self.store.clone(), Subject::ServedImage, tree);
        let (file, image) = (disk.open_base()?, self.describe(tree, dir));
        if self.wants_all {
            image.plan_rest(&file)?;
        }
        let base = Base::for_image(file, reads, image);
        self.supplier.supply(disk, base, own)
    }

    fn describe(&self, tree: TreeId, dir: &ImageDir) -> ServedImage {
        ServedImage {
            servers: self.clone(),
            tree,
            dir: dir.clone(),
            space: self.spaces.find(tree, dir),
        }
    }

    pub(super) fn fetch_all(&self, tree: TreeId, dir: &ImageDir) -> Result<()> {
        let (base, image) = (open_base(dir)?, self.describe(tree, dir));
        for pieces in image.plan_rest(&base)?.chunks(BATCH_PIECES) {
            image.promise_rest()?;
            image.fetch_pieces(&base, pieces)?;
        }
        image.note_complete();
        Ok(())
    }

    /// Call this before the eviction of an image.
    pub(super) fn forget_image(&self, dir: &ImageDir) {
        let chunks = open_base(dir)
            .ok()
            .and_then(|base| base.list_arrived_chunks().ok());
        (self.held).forget_image(&dir.erofs(), &chunks.unwrap_or_default());
    }
}

fn start_server(image: &ImageDir, server: &Path) -> io::Result<(ServedDisk, LoopDevice)> {
    fs::create_dir(server)?;
    fs::hard_link(image.erofs(), server.join(BASE))?;
    let size = BaseFile::open(File::open(image.erofs())?)?.used_bytes();
    // Nothing is ever written there: the file only gives the device its size.
    File::create(server.join(IMAGE))?.set_len(size)?;
    let (disk, file) = ServedDisk::start(server)?;
    let device = LoopDevice::attach(&file)?;
    std::os::unix::fs::symlink(&device.path, server.join(DEVICE_LINK))?;
    Ok((disk, device))
}

fn measure_pieces(count: usize) -> Space {
    Space::of_bytes(count as u64 * PIECE_BYTES)
}

impl ServedImage {
    /// Lists the missing pieces, and lets the image's promise be for those.
    fn plan_rest(&self, base: &BaseFile) -> Result<Vec<u64>> {
        let missing = base.list_missing(0..u64::MAX).context("reading an image")?;
        self.space.set_missing(measure_pieces(missing.len()));
        Ok(missing)
    }
}

impl ImageBase for ServedImage {
    fn tree(&self) -> TreeId {
        self.tree
    }

    fn fetch_pieces(&self, base: &BaseFile, pieces: &[u64]) -> Result<()> {
        let mut missing = Vec::new();
        for run in pieces.chunk_by(|a, b| a + 1 == *b) {
            let run = run[0]..run[0].saturating_add(run.len() as u64);
            missing.extend(base.list_missing(run).context("reading an image")?);
        }
        let (held, store) = (&*self.servers.held, self.servers.store.fetcher());
        let chunks = self.space.write(measure_pieces(missing.len()), || {
            let chunks = base.fetch_whole_chunks(missing, &mut HeldFirst { held, store });
            chunks.map_err(|e| restore_error(&e))
        })?;
        held.note_chunks(&self.dir.erofs(), &chunks);
        Ok(())
    }

    fn promise_rest(&self) -> Result<()> {
        self.space.promise_rest()
    }

    fn mask_readers(&self) -> bool {
        self.space.mask_readers()
    }

    fn wants_all(&self) -> bool {
        self.servers.wants_all
    }

    fn note_complete(&self) {
        self.space.set_missing(Space::default());
        // Without the mark, the next start only has a server again.
        if self.dir.mark(Mark::Complete).is_ok() {
            self.dir.sync_later();
        }
    }
}
