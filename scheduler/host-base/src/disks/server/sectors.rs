//! The bytes of a served disk. A sector comes from the base until it is *marked* as written.
//! Sectors beyond the base need no mark.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use rustix::fs::{FallocateFlags, fallocate};
use tidepool_fs::ext4::BaseFile;

use crate::disks::sandbox_disk::{BASE, IMAGE};

const SECTOR: u64 = 512;

pub(super) struct Sectors {
    base: BaseFile,
    pub(super) written: File,
    pub(super) size: u64,
}

impl Sectors {
    pub(super) fn open() -> io::Result<Self> {
        let written = File::options().read(true).write(true).open(IMAGE)?;
        let base = BaseFile::open(File::open(BASE)?)?;
        Ok(Self {
            size: written.metadata()?.len(),
            base,
            written,
        })
    }

    pub(super) fn count_mark_words(&self) -> usize {
        self.base.used_bytes().div_ceil(64 * SECTOR) as usize
    }

    /// Fills `buffer`, or returns the pieces that the base lacks for it.
    pub(super) fn read(
        &self,
        marks: &[AtomicU64],
        at: u64,
        buffer: &mut [u8],
    ) -> io::Result<Vec<u64>> {
        let (mut start, end, mut missing) = (at, at + buffer.len() as u64, Vec::new());
        while start < end {
            let (is_written, mut stop) = self.find_run(marks, start);
            while stop < end
                && let (next, further) = self.find_run(marks, stop)
                && next == is_written
            {
                stop = further;
            }
            stop = stop.min(end);
            let mut file = &self.written;
            if !is_written {
                missing.extend(self.base.list_missing(self.base.find_pieces(start..stop))?);
                file = self.base.file();
            }
            if missing.is_empty() {
                file.read_exact_at(
                    &mut buffer[(start - at) as usize..(stop - at) as usize],
                    start,
                )?;
            }
            start = stop;
        }
        Ok(missing)
    }

    /// Tells whether a byte is written, and up to where the same holds at least.
    fn find_run(&self, marks: &[AtomicU64], at: u64) -> (bool, u64) {
        if at >= self.base.used_bytes() {
            return (true, u64::MAX);
        }
        let sector = at / SECTOR;
        let bits = marks[(sector / 64) as usize].load(SeqCst) >> (sector % 64);
        let count = u64::from(bits.trailing_ones() + bits.trailing_zeros()).min(64 - sector % 64);
        (
            bits & 1 == 1,
            self.base.used_bytes().min((sector + count) * SECTOR),
        )
    }

    pub(super) fn write(&self, marks: &[AtomicU64], at: u64, bytes: &[u8]) -> io::Result<()> {
        self.written.write_all_at(bytes, at)?;
        self.mark(marks, at..at + bytes.len() as u64)
    }

    pub(super) fn zero(&self, marks: &[AtomicU64], range: Range<u64>) -> io::Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.written, punch, range.start, range.end - range.start)?;
        self.mark(marks, range)
    }

    fn mark(&self, marks: &[AtomicU64], range: Range<u64>) -> io::Result<()> {
        if !(range.start | range.end).is_multiple_of(SECTOR) {
            return Err(io::Error::other(format!(
                "the write of bytes {range:?} splits a sector"
            )));
        }
        let (mut sector, end) = (
            range.start / SECTOR,
            range.end.min(self.base.used_bytes()) / SECTOR,
        );
        while sector < end {
            let count = (64 - sector % 64).min(end - sector);
            marks[(sector / 64) as usize]
                .fetch_or(u64::MAX >> (64 - count) << (sector % 64), SeqCst);
            sector += count;
        }
        Ok(())
    }
}
