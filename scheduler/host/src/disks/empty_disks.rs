//! Writes the image of an empty disk. `mkfs.ext4` runs once for each size, into memory, and each
//! disk of that size is a copy. `sandbox_disk.rs` and `spare_disks.rs` call it.

use std::collections::VecDeque;
use std::fs::File;
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::disks::detached_mount::name_descriptor;
use crate::disks::sparse_copy::copy_sparse;
use crate::error::{Context, Result};
use crate::state::programs::run_program;

/// The block size of disks.
pub(super) const BLOCK: u64 = 4096;
const BYTES_PER_INODE: u64 = 8192;
/// The bytes of a block group, and the inodes in one block of its table.
const GROUP_BYTES: u64 = 128 << 20;
const INODES_PER_BLOCK: u64 = 16;
/// The most sizes that are remembered. One of 20 GiB takes about 320 KiB.
const MAX_TEMPLATES: usize = 8;

/// Empty disks with their sizes, the newest last.
static TEMPLATES: Mutex<VecDeque<(u64, Arc<File>)>> = Mutex::new(VecDeque::new());

/// Makes the empty file `image` an ext4 of `size` bytes that was never mounted.
pub(super) fn write_empty_disk(image: &File, size: u64) -> Result<()> {
    let template = find_template(size)?;
    // Opened anew, so that the copy has a position of its own.
    let template = File::open(name_descriptor(&*template)).context("opening an empty disk")?;
    copy_sparse(&template, image).context("copying an empty disk")
}

fn find_template(size: u64) -> Result<Arc<File>> {
    if let Some((_, known)) = TEMPLATES.lock().iter().find(|(known, _)| *known == size) {
        return Ok(known.clone());
    }
    let template = Arc::new(make_template(size)?);
    let mut templates = TEMPLATES.lock();
    templates.retain(|(known, _)| *known != size);
    if templates.len() == MAX_TEMPLATES {
        templates.pop_front();
    }
    templates.push_back((size, template.clone()));
    Ok(template)
}

/// Counts the inodes of a disk. At least 64 are spare, however `mkfs.ext4` rounds its tables.
fn count_inodes(size: u64) -> u64 {
    size / BYTES_PER_INODE + size.div_ceil(GROUP_BYTES).max(8) * INODES_PER_BLOCK
}

fn make_template(size: u64) -> Result<File> {
    let memory = memfd_create("empty-disk", MemfdFlags::CLOEXEC);
    let template = File::from(memory.context("making a file in memory")?);
    template.set_len(size).context("sizing a disk")?;
    run_program(
        Command::new("mkfs.ext4")
            .args(["-q", "-F", "-m", "0"])
            .args([
                "-b",
                &BLOCK.to_string(),
                "-N",
                &count_inodes(size).to_string(),
            ])
            .args(["-O", "^has_journal,^resize_inode,metadata_csum"])
            .args(["-E", "lazy_itable_init=1,nodiscard"])
            .arg(name_descriptor(&template)),
    )?;
    Ok(template)
}
