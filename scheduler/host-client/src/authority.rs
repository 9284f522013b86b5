//! The trust of a client that has only a token. It fetches the certificate of the cluster's
//! authority from a host that it does not trust yet, and compares it with the digest in the token.

use std::sync::Arc;

use http_body_util::Empty;
use tidepool_basics::tls::crypto_provider;
use tidepool_proto::teams::digest_authority;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    self, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, SignatureScheme,
    WantsVerifier,
};

use crate::calls;
use crate::connection::{Connection, box_body};
use crate::error::{ClientError, Result};
use crate::response::{check_status, read_text};

fn begin_config() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has TLS 1.3")
}

/// Configures the connection for [`fetch_authority`]. No secret may be sent on it.
pub(crate) fn trust_anybody() -> Arc<ClientConfig> {
    let config = begin_config()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer));
    Arc::new(config.with_no_client_auth())
}

/// Returns a configuration that trusts only the authority with this digest.
pub(crate) async fn fetch_authority(
    mut host: Connection,
    digest: [u8; 16],
) -> Result<Arc<ClientConfig>> {
    let request = calls::read_authority()
        .route
        .build_request(box_body(Empty::new()))?;
    let response = host.exchange(request).await?;
    let pem = read_text(check_status(response).await?).await?;
    if digest_authority(&pem) != digest {
        return Err(refuse_host(
            "is not of the token's cluster, so it did not get the token",
        ));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    Ok(Arc::new(
        begin_config()
            .with_root_certificates(roots)
            .with_no_client_auth(),
    ))
}

fn refuse_host(why: &str) -> ClientError {
    ClientError::CertificateRefused(format!("the host {why}"))
}

#[derive(Debug)]
struct AnyServer;

type Verified<T> = std::result::Result<T, rustls::Error>;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Verified<ServerCertVerified> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
