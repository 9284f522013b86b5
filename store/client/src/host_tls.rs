//! TLS between hosts, and between operators and hosts, with certificates of the cluster.
//!
//! `tidepool-host` and the command line use it; the store itself does not.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::identity::{ClientIdentity, Parsed};

/// A connection fails if sent data stays unacknowledged for this long.
#[cfg(target_os = "linux")]
const ACK_TIMEOUT_MS: u32 = 8000;

/// Configures the side that calls a host.
pub fn client_config(identity: &ClientIdentity) -> Result<Arc<ClientConfig>, String> {
    crate::connection::tls::client_config(identity).map(Arc::new)
}

/// Configures the side of a host. It accepts certificates of its cluster, and callers without one.
pub fn server_config(identity: &ClientIdentity) -> Result<Arc<ServerConfig>, String> {
    let Parsed { ca, cert, key } = identity.parse().map_err(|e| e.to_string())?;
    let mut roots = RootCertStore::empty();
    for ca in ca {
        roots.add(ca).map_err(|e| e.to_string())?;
    }
    let provider = tidepool_basics::tls::crypto_provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|e| e.to_string())?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| e.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(cert, key)
        .map_err(|e| e.to_string())?;
    Ok(Arc::new(config))
}

/// Makes a connection fail soon after the other machine is gone. A live host may still take any
/// time to answer.
pub fn notice_lost_machine(stream: &impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 5)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, ACK_TIMEOUT_MS)?;
    Ok(())
}
