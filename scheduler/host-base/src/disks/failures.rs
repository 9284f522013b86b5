//! Tells whether a mounted disk still holds all that was written to it. Containers, builds and
//! large dumps ask here before anything that was read from a disk counts.
//!
//! A loop device fails a write if the host's disk is full. The kernel then drops the bytes, and
//! later reads give errors, zeros or old contents. See `docs/design/46-sandbox-disks.md`.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tidepool_proto::ErrorReason;

use crate::disks::sandbox_disk::{Disk, IMAGE_LINK_PREFIX, locate_settings};
use crate::disks::served_disk::ServedDisk;
use crate::error::{Context, HostError, Result};

/// ext4 counts a failed write of a file as a warning, and one of its own tables as an error.
const COUNTERS: [&str; 2] = ["warning_count", "errors_count"];

/// The reason why a disk has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskFailure {
    #[error("it has lost writes, most likely because the host's disk was full")]
    LostWrites,
    /// The account of the disk's server, or of a microVM's note.
    #[error("{0}")]
    Other(String),
}

/// The signs of failure of one disk. The kernel keeps them, so a later daemon finds them too.
pub(crate) struct DiskMonitor {
    pub(crate) served: Option<ServedDisk>,
    /// The servers of the images below the disk. `None` stands for one that has ended.
    images: Mutex<Arc<[Option<ServedDisk>]>>,
    device: PathBuf,
    /// They do not keep the disk mounted. Reading them fails once it is gone.
    counters: Vec<File>,
    /// The kernel reports a failed write of the device only to the first caller that asks.
    asking: Mutex<()>,
    failure: OnceLock<DiskFailure>,
}

impl DiskMonitor {
    /// Returns `None` if `dir` has no mounted disk.
    pub(crate) fn open(dir: &Path) -> Result<Option<Self>> {
        let disk = Disk::new(dir);
        let open = || -> io::Result<Self> {
            let device = disk.find_device()?;
            let counters = COUNTERS.map(|name| File::open(locate_settings(&device).join(name)));
            Ok(Self {
                served: ServedDisk::open(dir)?,
                images: Mutex::new(open_image_servers(dir)?.into()),
                counters: counters.into_iter().collect::<io::Result<_>>()?,
                device,
                asking: Mutex::default(),
                failure: OnceLock::new(),
            })
        };
        let opened = disk.is_mounted().then(open).transpose();
        opened.context(format!("watching the disk {}", disk.root().display()))
    }

    /// Watches the images that have been linked to the disk in `dir` since [`Self::open`].
    pub(crate) fn watch_images(&self, dir: &Path) -> Result<()> {
        let servers = open_image_servers(dir);
        let servers = servers.context(format!("watching the images of {}", dir.display()))?;
        *self.images.lock() = servers.into();
        Ok(())
    }

    fn list_images(&self) -> Arc<[Option<ServedDisk>]> {
        self.images.lock().clone()
    }

    /// Returns why the disk has failed, as far as that is known. Never waits.
    pub(crate) fn find_failure(&self) -> Option<DiskFailure> {
        if let Some(cause) = self.served.as_ref().and_then(ServedDisk::find_failure) {
            return Some(DiskFailure::Other(cause));
        }
        let find = |image: &Option<ServedDisk>| match image {
            Some(image) => image.find_failure(),
            None => Some("its server has ended".into()),
        };
        if let Some(cause) = self.list_images().iter().find_map(find) {
            return Some(DiskFailure::Other(format!("its image has failed: {cause}")));
        }
        if self.has_counted_trouble().unwrap_or(false) {
            self.failure.get_or_init(|| DiskFailure::LostWrites);
        }
        self.failure.get().cloned()
    }

    pub(crate) fn has_servers(&self) -> bool {
        self.served.is_some() || !self.images.lock().is_empty()
    }

    fn has_counted_trouble(&self) -> io::Result<bool> {
        let mut text = [0; 16];
        for counter in &self.counters {
            let len = counter.read_at(&mut text, 0)?;
            if text[..len].trim_ascii() != b"0" {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Looks for failed writes of tables, which ext4 notices only at its next change. Blocks.
    pub(crate) fn search_lost_tables(&self) -> io::Result<()> {
        let _asking = self.asking.lock();
        // While it is open, no other disk gets it. The counters prove that none has got it so far.
        let device = File::open(&self.device)?;
        if self.has_counted_trouble()? {
            return Ok(());
        }
        if take_write_error(&device).is_err() {
            self.failure.get_or_init(|| DiskFailure::LostWrites);
            // This raises the count of errors, for a later daemon.
            let trigger = locate_settings(&self.device).join("trigger_fs_error");
            fs::write(trigger, "a write to the loop device has failed")?;
        }
        Ok(())
    }

    /// Fails unless the disk works. A failure lasts, so a success means that there never was one.
    /// `owner` is a noun for the error, such as "the sandbox". Blocks.
    pub(crate) fn probe(&self, owner: &str) -> Result<()> {
        let searched = self.search_lost_tables();
        let images = self.list_images();
        let mut servers = images.iter().chain([&self.served]).flatten();
        let served = || servers.find_map(|server| server.probe().err());
        let cause = self.find_failure().map(|failure| failure.to_string());
        match cause.or_else(|| Some(searched.err().or_else(served)?.to_string())) {
            None => Ok(()),
            Some(cause) => Err(HostError::unavailable(
                ErrorReason::Interrupted,
                format!("the disk of {owner} has failed: {cause}; try again"),
            )),
        }
    }
}

/// Notes which server, if any, shows the image of one container on the disk in `dir`.
pub(crate) fn link_image_server(dir: &Path, container: &str, server: Option<&Path>) -> Result<()> {
    let link = dir.join(format!("{IMAGE_LINK_PREFIX}{container}"));
    let _ = fs::remove_file(&link);
    let linked = server.map_or(Ok(()), |server| std::os::unix::fs::symlink(server, &link));
    linked.context(format!("making {}", link.display()))
}

fn open_image_servers(dir: &Path) -> io::Result<Vec<Option<ServedDisk>>> {
    let mut servers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if (entry.file_name().to_string_lossy()).starts_with(IMAGE_LINK_PREFIX) {
            servers.push(ServedDisk::open(&entry.path())?);
        }
    }
    Ok(servers)
}

/// Probes the disk in `dir` once, if there is a disk. Blocks.
pub(crate) fn probe_disk(dir: &Path, owner: &str) -> Result<()> {
    DiskMonitor::open(dir)?.map_or(Ok(()), |disk| disk.probe(owner))
}

/// Fails if a write of the device's cache has failed. Neither starts a write nor waits for one.
fn take_write_error(device: &File) -> io::Result<()> {
    // The error belongs to the whole device, so a range beyond its end will do.
    let (start, flags) = (1 << 60, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
    // SAFETY: the call takes only numbers.
    match unsafe { libc::sync_file_range(device.as_raw_fd(), start, 1, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
