//! The segment files: creates, opens, punches and removes them, and limits how many are open.
//!
//! `log`, `recover` and `reclaim` reach the files through this module.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::FallocateFlags;
use tidepool_store_client::buffers;

use super::format::segment_header;

/// The kernel's limit of slices in one `pwritev`.
const MAX_SLICES: usize = 1024;
/// Unit of holes. A file system with larger blocks frees less at once.
const BLOCK: u64 = 4096;
/// Unit of `st_blocks`, on every file system.
const STAT_BLOCK: u64 = 512;

#[derive(Debug, Default)]
struct OpenFiles {
    /// Each segment's file and the clock at its last use.
    files: HashMap<u32, (Arc<File>, u64)>,
    /// Counts uses, so that the least recently used file is closed first.
    clock: u64,
}

/// A directory of segments.
#[derive(Debug)]
pub(super) struct SegmentFiles {
    dir: PathBuf,
    max_open: usize,
    open: Mutex<OpenFiles>,
    /// The file system cannot punch holes, so only removed files free space.
    no_holes: AtomicBool,
}

impl SegmentFiles {
    pub(super) fn new(dir: &Path, max_open: usize) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            max_open: max_open.max(1),
            open: Mutex::default(),
            no_holes: AtomicBool::new(false),
        })
    }

    pub(super) fn path(&self, segment: u32) -> PathBuf {
        self.dir.join(format!("{segment:08x}.seg"))
    }

    /// Lists the segments that have a file, in order.
    pub(super) fn list(&self) -> io::Result<Vec<u32>> {
        let mut out = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|n| n.strip_suffix(".seg"));
            match number.and_then(|n| u32::from_str_radix(n, 16).ok()) {
                Some(segment) => out.push(segment),
                None => tracing::warn!(file = ?name, "ignored a file that is not a segment"),
            }
        }
        out.sort_unstable();
        Ok(out)
    }

    /// Creates a segment. Its name is durable on return, its header with the file's first sync.
    pub(super) fn create(&self, segment: u32) -> io::Result<Arc<File>> {
        let path = self.path(segment);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let written = write_all_at(&file, &mut [IoSlice::new(&segment_header(segment))], 0)
            .and_then(|()| self.sync_dir());
        if let Err(e) = written {
            let _ = fs::remove_file(&path);
            return Err(e);
        }
        let file = Arc::new(file);
        self.remember(segment, file.clone());
        Ok(file)
    }

    /// Returns the open file of a segment, and opens it if necessary.
    pub(super) fn get(&self, segment: u32) -> io::Result<Arc<File>> {
        {
            let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
            open.clock += 1;
            let now = open.clock;
            if let Some((file, used)) = open.files.get_mut(&segment) {
                *used = now;
                return Ok(file.clone());
            }
        }
        let path = self.path(segment);
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(path)?);
        self.remember(segment, file.clone());
        Ok(file)
    }

    fn remember(&self, segment: u32, file: Arc<File>) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.clock += 1;
        let now = open.clock;
        open.files.insert(segment, (file, now));
        while open.files.len() > self.max_open {
            let oldest = open.files.iter().min_by_key(|(_, (_, used))| *used);
            let Some(oldest) = oldest.map(|(segment, _)| *segment) else {
                break;
            };
            open.files.remove(&oldest);
        }
    }

    /// Removes a segment durably. A missing file is no error.
    pub(super) fn remove(&self, segment: u32) -> io::Result<()> {
        self.open
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .files
            .remove(&segment);
        match fs::remove_file(self.path(segment)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        self.sync_dir()
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    /// Frees the whole blocks between two offsets, which read as zeros afterwards. Returns the
    /// number of freed bytes.
    pub(super) fn punch(&self, segment: u32, from: u64, to: u64) -> io::Result<u64> {
        let (from, to) = (from.next_multiple_of(BLOCK), to / BLOCK * BLOCK);
        if from >= to || self.no_holes.load(Relaxed) {
            return Ok(0);
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(&*self.get(segment)?, flags, from, to - from) {
            Ok(()) => Ok(to - from),
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                self.no_holes.store(true, Relaxed);
                Ok(0)
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Returns the disk space of a segment, in bytes.
    pub(super) fn allocated(&self, segment: u32) -> io::Result<u64> {
        Ok(fs::metadata(self.path(segment))?.blocks() * STAT_BLOCK)
    }
}

/// Writes all slices, beginning at `offset`.
pub(super) fn write_all_at(
    file: &File,
    mut slices: &mut [IoSlice<'_>],
    mut offset: u64,
) -> io::Result<()> {
    // Skip empty slices at the front, which would look like a write of zero bytes.
    IoSlice::advance_slices(&mut slices, 0);
    while !slices.is_empty() {
        let now = &slices[..slices.len().min(MAX_SLICES)];
        match rustix::io::pwritev(file, now, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                offset += n as u64;
                IoSlice::advance_slices(&mut slices, n);
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

/// Reads `len` bytes at `offset`, or returns `None` if the file is too short.
pub(super) fn read_at(file: &File, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
    // The buffer is not zeroed first: that would cost as much as reading.
    let mut out = buffers::take(len);
    while out.len() < len {
        let (filled, at) = (out.len(), offset + out.len() as u64);
        match rustix::io::pread(file, &mut out.spare_capacity_mut()[..len - filled], at) {
            Ok(([], _)) => return Ok(None),
            Ok((read, _)) => {
                let count = read.len();
                // SAFETY: `pread` has initialised so many bytes after the filled ones.
                unsafe { out.set_len(filled + count) };
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(Some(out))
}
