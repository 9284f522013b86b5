//! Looks after one microVM while it lives. `start.rs` spawns this.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use tidepool_runtime::signs_of_life::wait_for_end;
use tidepool_runtime::vm::Note;

use crate::error::{Context, Result};
use crate::vm::guest::Guest;
use crate::vm::host::VmHost;

const INTERVAL: Duration = Duration::from_millis(250);
/// How often QEMU is asked whether its guest waits for space.
const SPACE_INTERVAL: Duration = Duration::from_secs(2);
/// A disk may grow by so much after the host's has filled up.
const GRACE_BYTES: u64 = 32 << 20;

pub(super) async fn look_after(host: Arc<VmHost>, guest: Arc<Guest>) {
    tokio::select! {
        biased;
        () = wait_for_end(guest.vm.pid()) => {}
        _ = join3(keep_awake(&guest), keep_writing(&guest), guard_disk(&host, &guest)) => {}
    }
}

/// Repeats a wake that has failed, for example while the lease had ended.
async fn keep_awake(guest: &Arc<Guest>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut is_still = guest.is_still.lock().await;
        if *is_still && !guest.is_paused() && !guest.vm.is_frozen() {
            *is_still = guest.work(|guest| guest.wake(false)).await.is_err();
        }
    }
}

/// QEMU stops a guest whose write finds the host's disk full, and never tries again by itself.
async fn keep_writing(guest: &Arc<Guest>) {
    loop {
        tokio::time::sleep(SPACE_INTERVAL).await;
        match guest.work(Guest::repeat_failed_writes).await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(
                    pid = guest.vm.pid(),
                    "a microVM has waited for space on the disk"
                );
                // A wake sets its clock, which has stood still.
                if let Ok(mut is_still) = guest.is_still.try_lock() {
                    *is_still = true;
                }
            }
            Err(e) => tracing::debug!(error = %e, "cannot ask whether a microVM waits for space"),
        }
    }
}

/// The host cannot shrink the room on a disk that it does not mount. So it ends a guest that fills
/// the space of the store.
async fn guard_disk(host: &VmHost, guest: &Guest) -> Result<()> {
    let (disk, mut allowed) = (guest.vm.open_disk().context("opening a disk")?, None);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let bytes = disk.metadata().context("reading a disk")?.blocks() * 512;
        if !host.disks.space.is_exhausted()? {
            allowed = None;
        } else if bytes > *allowed.get_or_insert(bytes + GRACE_BYTES) {
            let noted = guest.vm.write_note(
                Note::DiskFailure,
                "it grew while the disk of its host was full",
            );
            // SAFETY: no pointers. This task ends with the process, so the pid is still its own.
            unsafe { libc::kill(guest.vm.pid() as i32, libc::SIGKILL) };
            return Ok(noted?);
        }
    }
}
