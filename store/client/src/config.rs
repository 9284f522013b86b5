//! The configuration of a client.

use std::net::SocketAddr;
use std::time::Duration;

use tidepool_proto::wire::SERVER_NAME;

use crate::identity::ClientIdentity;

/// The addresses of a store, the client's identity, and time limits.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// Addresses of nodes. One is enough: the client learns the others.
    pub addrs: Vec<SocketAddr>,
    /// The name in the nodes' certificates.
    pub server_name: String,
    pub identity: ClientIdentity,
    /// The time after which an unanswered call fails as unavailable.
    pub deadline: Duration,
    /// The lifetime of an upload session after its last call.
    pub session_ttl: Duration,
    /// The failure domain of this client. It reads from nodes of the same zone first.
    pub zone: Option<String>,
}

impl ClientConfig {
    /// Returns a configuration with the defaults: 30 s for a call, 15 min for a session.
    pub fn new(addrs: Vec<SocketAddr>, identity: ClientIdentity) -> Self {
        Self {
            addrs,
            server_name: SERVER_NAME.to_owned(),
            identity,
            deadline: Duration::from_secs(30),
            session_ttl: Duration::from_secs(15 * 60),
            zone: None,
        }
    }
}
