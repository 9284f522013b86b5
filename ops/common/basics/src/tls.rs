//! The cryptography of all TLS and QUIC connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the algorithms of `ring`, which also seals the chunks.
///
/// rustls deprecates these algorithms, because none of their key exchanges resists a quantum
/// computer. Its other provider would add a large library in C to every build.
#[expect(deprecated)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
