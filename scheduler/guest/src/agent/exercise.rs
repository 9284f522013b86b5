//! Writes for the host's trial of its tracking: by a CPU and by a device, to new pages and old ones.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use anyhow::Result;
use parking_lot::Mutex;

use crate::system::DISK_DEVICE;

const PAGE: usize = 4096;
const PAGES: usize = 2048;

pub(crate) fn write_everywhere(round: u8) -> Result<()> {
    static MEMORY: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    let mut memory = MEMORY.lock();
    memory.resize((PAGES + 1) * PAGE, 1);
    let aligned = memory.as_ptr().align_offset(PAGE);
    let disk = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_DIRECT)
        .open(DISK_DEVICE)?;
    let (pairs, _) = memory[aligned..].as_chunks_mut::<{ 2 * PAGE }>();
    for (number, pair) in pairs.iter_mut().enumerate().step_by(8 << (round % 2)) {
        let (of_cpu, of_device) = pair.split_at_mut(PAGE);
        // The read comes first, so that the write meets a page that is mapped.
        of_cpu[number] = std::hint::black_box(of_cpu[number]).wrapping_add(round | 1);
        disk.write_all_at(of_cpu, (number * PAGE) as u64)?;
        disk.read_exact_at(of_device, (number * PAGE) as u64)?;
    }
    Ok(())
}
