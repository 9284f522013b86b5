//! Writes large batches of records past the page cache, whose fresh pages cost more CPU time than
//! all else in a write. `log` calls it. See `docs/design/20-segment-files.md`.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::OFlags;

use super::files::write_all_at;

/// A smaller batch stays in the page cache: its chunks are often read soon.
const LEAST_BYTES: u64 = 1 << 20;
/// Larger bodies are packs of memory, which the next fork or restore reads back whole.
const MOST_MEAN_BODY_BYTES: u64 = 128 << 10;
/// A multiple of every size of pages and sectors, so no page is written in both ways.
const ALIGNMENT: usize = 64 << 10;
const BUFFER_BYTES: usize = 4 << 20;

/// Whether a batch of so many bytes and bodies is written directly.
pub(super) fn bypasses_cache(bytes: u64, bodies: usize) -> bool {
    (LEAST_BYTES..=MOST_MEAN_BODY_BYTES * bodies as u64).contains(&bytes)
}

/// Keeps the aligned buffer that direct writes need.
#[derive(Default)]
pub(super) struct DirectWriter(Vec<u8>);

impl DirectWriter {
    /// Writes a batch that [`bypasses_cache`] at `offset` of `file`, which lies at `path`. It still
    /// needs a sync.
    pub(super) fn write(
        &mut self,
        file: &File,
        path: &Path,
        slices: &mut [IoSlice<'_>],
        offset: u64,
    ) -> io::Result<()> {
        let end = offset + slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
        let mut options = OpenOptions::new();
        options
            .write(true)
            .custom_flags(OFlags::DIRECT.bits() as i32);
        if let Ok(direct) = options.open(path) {
            match self.write_in_parts(file, &direct, slices, offset..end) {
                // Some file systems take the flag, and refuse the write.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
                written => return written,
            }
        }
        write_all_at(file, slices, offset)
    }

    /// Records have no gaps, so the unaligned ends of a batch go through the cache.
    fn write_in_parts(
        &mut self,
        cached: &File,
        direct: &File,
        slices: &[IoSlice<'_>],
        range: std::ops::Range<u64>,
    ) -> io::Result<()> {
        self.0.resize(BUFFER_BYTES + ALIGNMENT, 0);
        let skipped = self.0.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let unit = ALIGNMENT as u64;
        let aligned = range.start.next_multiple_of(unit)..range.end / unit * unit;
        let mut later = slices.iter();
        let mut current: &[u8] = &[];
        let mut at = range.start;
        while at < range.end {
            let (file, until) = if at < aligned.start {
                (cached, aligned.start)
            } else if at < aligned.end {
                (direct, aligned.end.min(at + BUFFER_BYTES as u64))
            } else {
                (cached, range.end)
            };
            let buffer = &mut self.0[skipped..][..(until - at) as usize];
            let mut filled = 0;
            while filled < buffer.len() {
                if current.is_empty() {
                    current = &later.next().expect("the slices fill the range")[..];
                }
                filled += io::Read::read(&mut current, &mut buffer[filled..])?;
            }
            write_all_at(file, &mut [IoSlice::new(buffer)], at)?;
            at = until;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_of_any_alignment_are_read_back_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let file = File::create_new(&path).unwrap();
        let mut writer = DirectWriter::default();
        let mut wanted = Vec::new();
        for len in [2 << 20, (9 << 20) + 1, (1 << 20) + 70_000, 1 << 20] {
            let mut batch = vec![0; len];
            rand::fill(&mut batch[..]);
            let mut slices = Vec::from_iter(batch.chunks(50_001).map(IoSlice::new));
            slices.insert(1, IoSlice::new(&[]));
            let offset = wanted.len() as u64;
            writer.write(&file, &path, &mut slices, offset).unwrap();
            wanted.extend(batch);
            assert!(std::fs::read(&path).unwrap() == wanted);
        }
    }
}
