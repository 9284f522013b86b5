//! Tries, in the daemon's own memory, everything that a page server needs of the kernel.

use crate::checkpoint::frozen::ptrace::CAN_CALL;
use crate::page_server::PAGE;
use crate::pagemap::list_present;
use crate::userfault::{self, Probe, Userfault, Writes};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

const LEN: usize = 2 * PAGE as usize;

pub(crate) fn try_kernel(writes: Writes) -> Result<(), String> {
    if !CAN_CALL {
        return Err("it is implemented only for x86-64".into());
    }
    let (access, flags) = (libc::PROT_READ, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new mapping, which only the kernel touches.
    let tried = unsafe {
        let area = libc::mmap(std::ptr::null_mut(), LEN, access, flags, -1, 0);
        if area == libc::MAP_FAILED {
            return Err(io::Error::last_os_error().to_string());
        }
        // A fork of another thread would wait for an event that nobody reads.
        libc::madvise(area, LEN, libc::MADV_DONTFORK);
        let tried = try_area(area as u64, writes);
        libc::munmap(area, LEN);
        tried
    };
    tried.map_err(|e| format!("it needs {}: {e}", userfault::DEVICE))
}

fn try_area(start: u64, writes: Writes) -> io::Result<()> {
    let (device, flags) = (File::open(userfault::DEVICE)?, userfault::NEW_FLAGS);
    // SAFETY: the request takes a number, and returns a new descriptor.
    let userfault = match unsafe { libc::ioctl(device.as_raw_fd(), userfault::NEW as _, flags) } {
        -1 => return Err(io::Error::last_os_error()),
        // SAFETY: as above.
        fd => Userfault(unsafe { OwnedFd::from_raw_fd(fd) }),
    };
    let (first, both) = (start..start + PAGE, start..start + LEN as u64);
    userfault.register(std::slice::from_ref(&first), writes)?;
    userfault.copy(start, &[1; PAGE as usize], writes)?;
    let probes = [userfault.probe(start)?, userfault.probe(first.end)?];
    let present = list_present(std::process::id() as i32, &both)?;
    if probes != [Probe::Registered, Probe::Unregistered] || present != [first] {
        let text = format!("the kernel reports {probes:?} and the pages {present:x?}");
        return Err(io::Error::other(text));
    }
    Ok(())
}
