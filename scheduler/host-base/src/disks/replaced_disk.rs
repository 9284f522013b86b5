//! The disk of an instance that a restore has replaced, as a source of chunks.
//! `replaced_disks.rs` decides how long it stays.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_fs::ext4::BaseFile;
use tidepool_fs::{FileChunks, SourceError, TreeIndex};
use tidepool_proto::{ChunkName, SandboxId, TreeId};

use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::sandbox_disk::BASE;
use crate::store::transfer::{Store, is_loss};

/// A second link to the base of a served disk, since the end of its instance removes the first.
const KEPT_BASE: &str = "replaced.base";

/// The files of an instance's last checkpoint.
pub(crate) struct LastFiles {
    pub(crate) sandbox: SandboxId,
    pub(crate) tree: TreeId,
    /// A recent index of them. A restore that builds on it does not notice lost nodes.
    pub(crate) index: Option<Arc<TreeIndex>>,
}

pub(super) struct ReplacedDisk {
    pub(super) files: LastFiles,
    pub(super) dir: SandboxDir,
    /// All chunks that it has, listed when the store first lacks a chunk.
    chunks: Mutex<Option<FileChunks>>,
}

impl ReplacedDisk {
    /// Call this while the instance in `dir` still lives.
    pub(super) fn link_base(dir: &SandboxDir) -> io::Result<()> {
        match fs::hard_link(dir.0.join(BASE), dir.0.join(KEPT_BASE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            linked => linked,
        }
    }

    /// Moves the directory of an ended instance into `parent`, under a name that describes it.
    pub(super) fn move_in(from: &SandboxDir, parent: &Path, files: LastFiles) -> io::Result<Self> {
        let (sandbox, tree, tag) = (files.sandbox, files.tree, rand::random::<u64>());
        let dir = SandboxDir(parent.join(format!("{sandbox}.{tree}.{tag:x}")));
        fs::rename(&from.0, &dir.0)?;
        let chunks = Mutex::default();
        Ok(Self { files, dir, chunks })
    }

    /// Returns `None` unless the directory has such a name and a mounted disk.
    pub(super) fn open(path: &Path) -> Option<Self> {
        let mut words = path.file_name()?.to_str()?.split('.');
        let files = LastFiles {
            sandbox: words.next()?.parse().ok()?,
            tree: words.next()?.parse().ok()?,
            index: None,
        };
        let (dir, chunks) = (SandboxDir(path.into()), Mutex::default());
        (dir.disk().is_mounted()).then_some(Self { files, dir, chunks })
    }

    pub(super) fn has_base(&self, base: &BaseFile) -> bool {
        let own = fs::metadata(self.dir.0.join(KEPT_BASE));
        own.is_ok_and(|own| {
            base.file()
                .metadata()
                .is_ok_and(|base| base.ino() == own.ino())
        })
    }

    /// Lists its chunks, but for those that the tree `except` has too. Blocks.
    pub(super) fn list_chunks(
        &self,
        store: &Store,
        except: Option<TreeId>,
    ) -> Result<FileChunks, SourceError> {
        let (tree, known) = (self.files.tree, self.files.index.as_deref());
        let mut chunks = FileChunks::list(&mut store.fetcher(), tree, except, known, is_loss)?;
        // Nothing supplies it any more, and a read of a missing piece would end its server.
        let base = File::open(self.dir.0.join(KEPT_BASE)).and_then(BaseFile::open);
        if let Ok(absent) = base.and_then(|base| base.list_absent_chunks()) {
            chunks.remove(&absent);
        }
        Ok(chunks)
    }

    /// Returns the plaintext of a chunk, if it has that chunk. Blocks.
    pub(super) fn read_chunk(
        &self,
        store: &Store,
        name: &ChunkName,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let mut listed = self.chunks.lock();
        if listed.is_none() {
            *listed = Some(self.list_chunks(store, None)?);
        }
        let upper = self.dir.upper();
        Ok((listed.as_ref()).and_then(|chunks| chunks.read(&upper, &store.key, name)))
    }
}
