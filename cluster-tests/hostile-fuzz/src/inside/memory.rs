//! Attacks on memory. `raid.rs` runs them.

use std::fs::File;
use std::io::Write;
use std::ptr::null_mut;

use anyhow::Result;

use super::raider::Raider;

const BLOCK: usize = 16 << 20;

/// Touches memory until the kernel ends a process.
pub(super) fn fill_memory(raider: &mut Raider) -> Result<()> {
    let mut held = Vec::new();
    while raider.has_time() {
        held.push(vec![1u8; BLOCK]);
    }
    Ok(())
}

/// Fills `/dev/shm`, files without a name and System V segments. The segments and most files in
/// `/dev/shm` outlive this process.
pub(super) fn fill_shared_memory(raider: &mut Raider) -> Result<()> {
    let block = vec![2u8; BLOCK];
    let mut held = Vec::new();
    while raider.has_time() {
        let name = format!("/dev/shm/{}", raider.random.below(100));
        if let Ok(mut file) = File::create(&name) {
            let _ = file.write_all(&block);
        }
        let hidden = rustix::fs::memfd_create(name, rustix::fs::MemfdFlags::empty())?;
        let mut hidden = File::from(hidden);
        hidden.write_all(&block)?;
        held.push(hidden);
        fill_segment();
        if raider.random.one_in(2) {
            let _ = std::fs::remove_file(format!("/dev/shm/{}", raider.random.below(100)));
        }
    }
    Ok(())
}

/// Creates a System V segment, which outlives its creator.
fn fill_segment() {
    // SAFETY: no pointers.
    let id = unsafe { libc::shmget(libc::IPC_PRIVATE, BLOCK, libc::IPC_CREAT | 0o600) };
    // SAFETY: the kernel chooses the address.
    let at = unsafe { libc::shmat(id, null_mut(), 0) };
    if id >= 0 && at.addr() != usize::MAX {
        // SAFETY: the segment has this size and is writable.
        unsafe { at.write_bytes(3, BLOCK) };
    }
}

/// Maps single pages until the kernel refuses more.
pub(super) fn map_pages(raider: &mut Raider) -> Result<()> {
    let mut protection = libc::PROT_READ;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    while raider.has_time() {
        // Neighbouring pages of equal protection would become one mapping.
        protection ^= libc::PROT_READ ^ libc::PROT_WRITE;
        // SAFETY: the kernel chooses the address, and nothing uses the page.
        let at = unsafe { libc::mmap(null_mut(), 4096, protection, flags, -1, 0) };
        if at == libc::MAP_FAILED {
            raider.hold(());
        }
    }
    Ok(())
}
