//! Lets connections to a listener of the daemon wait while no daemon listens. The host's model
//! proxy calls this. See `docs/design/112-model-calls.md`.
//!
//! A rule drops the reset with which the kernel refuses a connection, so the client repeats its
//! SYN.

use super::resolv_conf::DNS_PORT;
use super::tools::{ask_nft_inside, run_nft_inside};
use crate::error::{Context, Result};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::PathBuf;
use tokio::net::TcpListener;

const TABLE: &str = "ip tidepool_waiting";
/// The ioctl that opens the network namespace of a socket.
const SIOCGSKNS: libc::Ioctl = 0x894c;

/// The address of a listener, in its network namespace.
pub struct ListenerPlace {
    namespace: OwnedFd,
    address: SocketAddr,
}

impl ListenerPlace {
    pub fn of(listener: &TcpListener) -> Result<Self> {
        let open = || {
            // SAFETY: the call takes no argument.
            let fd = unsafe { libc::ioctl(listener.as_raw_fd(), SIOCGSKNS) };
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            Ok(Self {
                // SAFETY: the descriptor is new, and has no other owner.
                namespace: unsafe { OwnedFd::from_raw_fd(fd) },
                address: listener.local_addr()?,
            })
        };
        open().context(|| "cannot find the network of a listener".into())
    }

    fn locate_namespace(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.namespace.as_raw_fd()).into()
    }

    /// Adds the rules, which last as long as the namespace. Look-ups of names wait too.
    pub async fn let_connections_wait(&self) -> Result<()> {
        let (ip, port) = (self.address.ip(), self.address.port());
        let refusal =
            format!("ip saddr {ip} tcp sport {port} tcp sequence 0 tcp flags & rst == rst");
        // The error quotes the query's headers, whose port follows 30 bytes after its own start.
        let no_resolver =
            format!("ip saddr {ip} icmp type destination-unreachable @th,240,16 {DNS_PORT}");
        let own_resolver =
            (!ip.is_loopback()).then(|| format!("{no_resolver} counter name waits drop"));
        let rules = format!(
            "add table {TABLE}
            delete table {TABLE}
            table {TABLE} {{
                counter waits {{
                }}
                chain out {{
                    type filter hook output priority 0
                    {refusal} counter name waits drop
                    {}
                }}
            }}
            ",
            own_resolver.unwrap_or_default()
        );
        let what = "nft, to let connections wait for a daemon";
        run_nft_inside(&self.locate_namespace(), what, &rules).await
    }

    /// Returns whether a connection has had to wait since an earlier daemon added the rules.
    pub async fn has_kept_connection_waiting(&self) -> bool {
        let (what, request) = ("nft, to count waits", format!("list counter {TABLE} waits"));
        // A daemon of 0.6 has added no rules.
        let listing = ask_nft_inside(&self.locate_namespace(), what, &request).await;
        listing.is_ok_and(|listing| !listing.contains("packets 0 "))
    }
}
