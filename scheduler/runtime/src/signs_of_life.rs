//! The signs of life of a container's init or a microVM's QEMU, as the host's kernel shows them.

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Whether a process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    let Ok(stat) = std::fs::read(format!("/proc/{pid}/stat")) else {
        return false;
    };
    // The state follows the last parenthesis: a name may hold anything.
    let state = String::from_utf8_lossy(&stat)
        .rsplit_once(") ")
        .and_then(|(_, rest)| rest.chars().next());
    !matches!(state, None | Some('Z' | 'X'))
}

/// Returns whether a process has ended or has SIGKILL pending. A killed init looks alive until all
/// other processes of its sandbox have ended.
pub fn is_killed(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
    let pending = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    pending.is_some_and(|mask| mask & (1 << (libc::SIGKILL - 1)) != 0) || !is_alive(pid)
}

/// Waits for the end of a process. One that cannot be opened counts as ended.
pub async fn wait_for_end(pid: u32) {
    if let Ok(process) = open_process(pid) {
        let _ = process.readable().await;
    }
}

/// Opens a process. Its descriptor is readable once the process has ended.
fn open_process(pid: u32) -> std::io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    let pid = Pid::from_raw(pid as i32).ok_or(std::io::ErrorKind::InvalidInput)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    // SAFETY: an owned descriptor stays open and the same.
    Ok(unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?)
}
