//! The calling side of TLS, for the connection pool, `host_tls`, and nodes that dial other nodes.

use std::sync::Arc;

use quinn::crypto::rustls::QuicClientConfig;

use crate::identity::ClientIdentity;

/// Builds the client side of a QUIC connection for one protocol.
pub fn tls_config(identity: &ClientIdentity, alpn: &[u8]) -> Result<quinn::ClientConfig, String> {
    let mut tls = client_config(identity)?;
    tls.alpn_protocols = vec![alpn.to_vec()];
    let quic = QuicClientConfig::try_from(tls).map_err(|e| e.to_string())?;
    Ok(quinn::ClientConfig::new(Arc::new(quic)))
}

/// Builds the client side of TLS 1.3 with a client certificate.
pub(crate) fn client_config(identity: &ClientIdentity) -> Result<rustls::ClientConfig, String> {
    let identity = identity.parse().map_err(|e| e.to_string())?;
    let mut roots = rustls::RootCertStore::empty();
    for ca in identity.ca {
        roots
            .add(ca)
            .map_err(|e| format!("cannot use the CA certificate: {e}"))?;
    }
    let provider = tidepool_basics::tls::crypto_provider();
    rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| e.to_string())?
        .with_root_certificates(roots)
        .with_client_auth_cert(identity.cert, identity.key)
        .map_err(|e| format!("cannot use the client certificate: {e}"))
}
