//! Random changes of a large file, in every way that the kernel offers.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use anyhow::{Context, Result};
use rustix::fs::{Advice, FallocateFlags, copy_file_range, fadvise, fallocate};
use tidepool_cluster_tests::random::Random;
use tidepool_fs::DirtyInode;
use tidepool_fs::capture::LARGE_FILE_BYTES;

const BLOCK: u64 = 4096;
const SECTOR: u64 = 512;
const FIRST_BYTES: u64 = LARGE_FILE_BYTES * 3 / 2;
/// A file beyond half of this is replaced.
const MAPPED_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug)]
enum Edit {
    Write,
    Store,
    Direct,
    Copy,
    Punch,
    Zero,
    Reserve,
    Collapse,
    Insert,
    Shrink,
    Grow,
    ShrinkAndGrow,
    Append,
    Evict,
}

const EDITS: [Edit; 14] = [
    Edit::Write,
    Edit::Store,
    Edit::Direct,
    Edit::Copy,
    Edit::Punch,
    Edit::Zero,
    Edit::Reserve,
    Edit::Collapse,
    Edit::Insert,
    Edit::Shrink,
    Edit::Grow,
    Edit::ShrinkAndGrow,
    Edit::Append,
    Edit::Evict,
];

/// A file with a shared mapping that lasts over all turns.
pub(super) struct EditedFile {
    path: PathBuf,
    file: File,
    mapping: *mut libc::c_void,
}

/// Returns noise, in which none, some or half of the blocks are zeros.
fn draw_bytes(rng: &mut Random, len: u64) -> Vec<u8> {
    let mut bytes = vec![0; len as usize];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&rng.number().to_le_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    let rarity = *rng.pick(&[u64::MAX, 16, 2]);
    for block in bytes.chunks_mut(BLOCK as usize) {
        if rng.one_in(rarity) {
            block.fill(0);
        }
    }
    bytes
}

impl EditedFile {
    pub(super) fn create(path: PathBuf, rng: &mut Random) -> Result<Self> {
        fs::write(&path, draw_bytes(rng, FIRST_BYTES))?;
        let file = File::options().read(true).write(true).open(&path)?;
        let (anywhere, fd) = (std::ptr::null_mut(), file.as_raw_fd());
        let (access, shared) = (libc::PROT_WRITE, libc::MAP_SHARED);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let mapping = unsafe { libc::mmap(anywhere, MAPPED_BYTES, access, shared, fd, 0) };
        if mapping == libc::MAP_FAILED {
            return Err(io::Error::last_os_error().into());
        }
        Ok(Self {
            path,
            file,
            mapping,
        })
    }

    pub(super) fn identify(&self) -> Result<DirtyInode> {
        let meta = self.file.metadata()?;
        Ok(DirtyInode {
            ino: meta.ino(),
            dev: meta.dev(),
            generation: 0,
        })
    }

    /// Makes one random change, and describes it.
    pub(super) fn edit(&self, rng: &mut Random) -> Result<String> {
        let (size, name) = (self.file.metadata()?.len(), self.path.display());
        if rng.one_in(100) || !(LARGE_FILE_BYTES..MAPPED_BYTES as u64 / 2).contains(&size) {
            fs::write(&self.path, draw_bytes(rng, FIRST_BYTES))?;
            return Ok(format!("{name}: written anew"));
        }
        let longest = *rng.pick(&[8, BLOCK, 3 * BLOCK, 50 * BLOCK]);
        let len = 1 + rng.below(longest);
        let at = match rng.below(8) {
            0 => 0,
            1 => size - len,
            2 | 3 => rng.below(size - len) / BLOCK * BLOCK,
            _ => rng.below(size - len),
        };
        let edit = *rng.pick(&EDITS);
        let line = format!("{name}: {edit:?} {len} at {at} of {size}");
        let applied = self.apply_edit(edit, at, &draw_bytes(rng, len), size);
        applied.with_context(|| line.clone())?;
        Ok(line)
    }

    fn apply_edit(&self, edit: Edit, at: u64, bytes: &[u8], size: u64) -> io::Result<()> {
        let (file, len) = (&self.file, bytes.len() as u64);
        // Whole blocks that end before the file does.
        let (block, blocks) = (
            (at / BLOCK).saturating_sub(1) * BLOCK,
            len.next_multiple_of(BLOCK),
        );
        let keep_size = FallocateFlags::KEEP_SIZE;
        match edit {
            Edit::Write => file.write_all_at(bytes, at)?,
            // SAFETY: the range lies in the file, and the file in the mapping.
            Edit::Store => unsafe {
                let target = self.mapping.cast::<u8>().add(at as usize);
                target.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            },
            Edit::Direct => self.write_directly(at / SECTOR * SECTOR, bytes)?,
            Edit::Copy => {
                let (mut from, mut to) = ((at + size / 2) % size, at);
                copy_file_range(file, Some(&mut from), file, Some(&mut to), bytes.len())?;
            }
            Edit::Punch => fallocate(file, FallocateFlags::PUNCH_HOLE | keep_size, at, len)?,
            Edit::Zero => fallocate(file, FallocateFlags::ZERO_RANGE, at, len)?,
            Edit::Reserve => fallocate(file, keep_size, at, 4 * len)?,
            Edit::Collapse => fallocate(file, FallocateFlags::COLLAPSE_RANGE, block, blocks)?,
            Edit::Insert => fallocate(file, FallocateFlags::INSERT_RANGE, block, blocks)?,
            Edit::Shrink => file.set_len(size - len)?,
            Edit::Grow => file.set_len(size + len)?,
            Edit::ShrinkAndGrow => {
                file.set_len(size - len)?;
                file.set_len(size)?;
            }
            Edit::Append => file.write_all_at(bytes, size)?,
            Edit::Evict => {
                file.sync_data()?;
                fadvise(file, 0, None, Advice::DontNeed)?;
            }
        }
        Ok(())
    }

    /// Writes past the page cache, and fills the last sector up with zeros.
    fn write_directly(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len().next_multiple_of(SECTOR as usize);
        let mut buffer = vec![0u8; len + BLOCK as usize];
        let start = buffer.as_ptr().align_offset(BLOCK as usize);
        let aligned = &mut buffer[start..start + len];
        aligned[..bytes.len()].copy_from_slice(bytes);
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_DIRECT);
        options.open(&self.path)?.write_all_at(aligned, at)
    }
}

impl Drop for EditedFile {
    fn drop(&mut self) {
        // SAFETY: mapped in `create` with this length; no reference to it exists.
        unsafe { libc::munmap(self.mapping, MAPPED_BYTES) };
    }
}
