//! The daemon's handle on a disk that has a [server](super::server). It stays valid when the
//! sandbox's directory is renamed, and a later daemon can open it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use rustix::fs::{FlockOperation, MemfdFlags, flock, memfd_create};
use tidepool_fs::ext4::BaseFile;
use tokio::net::UnixListener;

use crate::disks::detached_mount::name_descriptor;
use crate::disks::sandbox_disk::{BASE, DEVICE_LINK, Disk};
use crate::disks::server::{LOG, SOCKET, build_command, mount_file};
use crate::error::{Context, Result};
use crate::store::history::restore_error;
use crate::store::transfer::Fetcher;

/// The pieces of one fetch for which a restore waits.
const BATCH_PIECES: u64 = 256;

pub(crate) struct ServedDisk {
    dir: File,
    log: File,
}

impl ServedDisk {
    /// Starts a server for the base and the empty image in `dir`. Also returns the served file.
    pub(crate) fn start(dir: &Path) -> io::Result<(Self, File)> {
        let (device, mount) = mount_file()?;
        let log = File::create(dir.join(LOG))?;
        flock(&log, FlockOperation::NonBlockingLockExclusive)?;
        let memory = memfd_create("disk-server", MemfdFlags::CLOEXEC)?;
        let mut server = build_command()
            .current_dir(dir)
            .stdin(device)
            .stdout(memory)
            .stderr(log)
            .spawn()?;
        std::thread::spawn(move || server.wait());
        let file = File::options().read(true).write(true).open(mount.path())?;
        // Linux 6.1 gives a loop device the size that it has last heard of.
        file.metadata()?;
        Ok((Self::open(dir)?.ok_or(io::ErrorKind::NotFound)?, file))
    }

    /// Names its directory, also after that is renamed.
    pub(crate) fn read_dir_inode(&self) -> Result<u64> {
        let dir = self.dir.metadata().context("reading a disk's directory")?;
        Ok(std::os::unix::fs::MetadataExt::ino(&dir))
    }

    /// Returns `None` if `dir` has a plain disk, or none.
    pub(crate) fn open(dir: &Path) -> io::Result<Option<Self>> {
        match File::open(dir.join(LOG)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            log => Ok(Some(Self {
                log: log?,
                dir: File::open(dir)?,
            })),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        name_descriptor(&self.dir).join(name)
    }

    pub(crate) fn open_base(&self) -> Result<BaseFile> {
        let file = File::options().read(true).write(true).open(self.path(BASE));
        file.and_then(BaseFile::open)
            .context("opening the base of a disk")
    }

    pub(crate) fn has_all_contents(&self) -> Result<bool> {
        let missing = self.open_base()?.list_missing(0..u64::MAX);
        Ok(missing.context("reading a base")?.is_empty())
    }

    /// Fetches all missing pieces, and returns how many bytes `source` has fetched. Blocks.
    pub(crate) fn fetch_all_contents(&self, source: &mut Fetcher) -> Result<u64> {
        let base = self.open_base()?;
        for first in (0..base.count_pieces()).step_by(BATCH_PIECES as usize) {
            base.fetch(first..first + BATCH_PIECES, source)
                .map_err(|e| restore_error(&e))?;
        }
        Ok(source.fetched().load(Relaxed))
    }

    pub(super) fn listen(&self) -> Result<UnixListener> {
        let _ = fs::remove_file(self.path(SOCKET));
        UnixListener::bind(self.path(SOCKET)).context("listening for a disk server")
    }

    /// Returns why the disk has failed. Never waits for the server.
    pub(super) fn find_failure(&self) -> Option<String> {
        let mut text = [0; 512];
        let len = self.log.read_at(&mut text, 0).unwrap_or(0);
        if len > 0 {
            return Some(String::from_utf8_lossy(&text[..len]).trim().to_owned());
        }
        let is_free = flock(&self.log, FlockOperation::NonBlockingLockShared).is_ok();
        is_free.then(|| "its server has ended".into())
    }

    /// Reads a block through the server. The kernel may fail requests a moment before a dying
    /// server has lost its lock.
    pub(super) fn probe(&self) -> io::Result<()> {
        #[repr(align(4096))]
        struct Block([u8; 4096]);
        let of_disk = |_| Disk::new(&self.path(".")).find_device();
        let device = fs::read_link(self.path(DEVICE_LINK)).or_else(of_disk)?;
        let device = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(device)?;
        device.read_exact_at(&mut Block([0; 4096]).0, 0)
    }

    /// Makes the server give up instead of waiting, so that killed processes can end.
    pub(crate) fn abandon(&self) {
        let _ = fs::remove_file(self.path(BASE));
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.find_failure().is_none() && self.path(BASE).exists()
    }
}
