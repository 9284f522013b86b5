//! Finds the connections whose end at a restore would mask the sandbox. `Turns::end_turn` notes
//! the first of them in the checkpoint.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

use crate::backend::capturer::Capture;
use crate::sandbox::RunningSandbox;

/// Returns the far end of a connection to the outside, unless all of them lead to model servers.
pub(super) async fn find_connection(running: &RunningSandbox, capture: &Capture) -> Option<String> {
    for connection in &capture.connections {
        let remote = connection.rsplit(' ').next().unwrap_or(connection);
        let is_model = match running.egress.as_ref().zip(parse_ipv4(remote)) {
            Some((egress, address)) => egress.proxy.is_model_address(address).await,
            None => false,
        };
        if !is_model {
            return Some(remote.to_owned());
        }
    }
    None
}

/// Java connects to an address of IPv4 through a socket of IPv6.
fn parse_ipv4(remote: &str) -> Option<SocketAddrV4> {
    let remote: SocketAddr = remote.parse().ok()?;
    match remote.ip().to_canonical() {
        IpAddr::V4(address) => Some(SocketAddrV4::new(address, remote.port())),
        IpAddr::V6(_) => None,
    }
}
