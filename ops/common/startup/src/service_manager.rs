//! Tells systemd how the start of a daemon goes. Without systemd, nothing is sent.
//!
//! The crates for this protocol need `NOTIFY_SOCKET` to stay in the environment. There runc would
//! find it, and wait for each sandbox to report that it is ready.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;

const VARIABLE: &str = "NOTIFY_SOCKET";

static SOCKET: OnceLock<OsString> = OnceLock::new();

/// Takes the address of the service manager out of the environment.
///
/// # Safety
/// The process must have no other thread yet.
pub unsafe fn take_socket() {
    if let Some(socket) = std::env::var_os(VARIABLE) {
        SOCKET.get_or_init(|| socket);
        // SAFETY: the caller promises that no other thread reads the environment.
        unsafe { std::env::remove_var(VARIABLE) };
    }
}

/// Reports that the daemon answers requests.
pub fn report_ready() {
    report("READY=1\nSTATUS=ready");
}

/// Sets the line that `systemctl status` shows.
pub fn report_status(status: &str) {
    report(&format!("STATUS={}", status.replace('\n', " ")));
}

fn report(message: &str) {
    if let Some(socket) = SOCKET.get()
        && let Err(e) = send_message(socket, message)
    {
        tracing::warn!(?socket, error = %e, "cannot notify the service manager");
    }
}

fn send_message(socket: &OsStr, message: &str) -> io::Result<()> {
    let addr = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &addr)?;
    Ok(())
}
