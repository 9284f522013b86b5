//! A mount namespace for each run, so that its destroyed machines leave nothing behind.

use std::io;

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// The places outside its state directory in which a host keeps something for a sandbox.
const SHARED_DIRS: [&str; 4] = [
    "/dev/shm",
    "/run/netns",
    "/run/tidepool-nat",
    "/run/tidepool-stages",
];

/// Does work in a new thread with mounts of its own. Its threads and processes inherit them.
pub(crate) fn with_own_mounts<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter_namespace().expect("a mount namespace");
            work()
        });
        thread.join().expect("the work does not panic")
    })
}

fn enter_namespace() -> io::Result<()> {
    // SAFETY: the table of descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS) }?;
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;
    for dir in SHARED_DIRS {
        std::fs::create_dir_all(dir)?;
        mount("tmpfs", dir, "tmpfs", MountFlags::empty(), None)?;
    }
    Ok(())
}
