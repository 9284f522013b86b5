//! [`CertificateFacts`]: the serial number and the life of a certificate, for its holder and for
//! those that it is shown to.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tidepool_proto::NodeId;
use tidepool_proto::certificates::{CLOCK_SKEW, Serial, Validity};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The alternative name of certificates that their holder may renew.
pub const RENEWS_URI: &str = "tidepool-renews:yes";

/// A text or bytes that are no certificate of Tidepool.
#[derive(Debug, thiserror::Error)]
#[error("not a valid certificate: {0}")]
pub struct InvalidCertificate(String);

fn invalid(e: impl std::fmt::Display) -> InvalidCertificate {
    InvalidCertificate(e.to_string())
}

/// What a certificate says. Reading it checks no signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateFacts {
    pub serial: Serial,
    pub validity: Validity,
}

impl CertificateFacts {
    pub fn from_pem(pem: &str) -> Result<Self, InvalidCertificate> {
        Self::from_der(&CertificateDer::from_pem_slice(pem.as_bytes()).map_err(invalid)?)
    }

    pub fn from_der(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(invalid)?;
        // DER leaves out leading zeros.
        let digits = certificate.raw_serial();
        let zeros = Serial::LEN.checked_sub(digits.len());
        let zeros = zeros
            .ok_or_else(|| invalid(format!("its serial number has over {} bytes", Serial::LEN)))?;
        let mut serial = Serial([0; Serial::LEN]);
        serial.0[zeros..].copy_from_slice(digits);
        let names = certificate.subject_alternative_name().map_err(invalid)?;
        let mut names = names.iter().flat_map(|names| &names.value.general_names);
        let to_ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let dates = certificate.validity();
        let validity = Validity {
            issued_ms: to_ms(dates.not_before.timestamp() + CLOCK_SKEW.as_secs() as i64),
            expires_ms: to_ms(dates.not_after.timestamp()),
            renews: names.any(|name| matches!(name, GeneralName::URI(RENEWS_URI))),
        };
        Ok(Self { serial, validity })
    }
}

/// Returns the certificate of the other side of a connection. TLS has verified it.
pub fn find_peer_certificate(connection: &quinn::Connection) -> Option<CertificateDer<'static>> {
    let chain = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>();
    chain.ok()?.into_iter().next()
}

/// Returns the id in the common name of a store node.
pub fn parse_node_name(name: &str) -> Option<NodeId> {
    NodeId::read_optional(name.strip_prefix("node-")?.parse().ok()?)
}

pub(crate) fn identify_node(connection: &quinn::Connection) -> Option<NodeId> {
    let der = find_peer_certificate(connection)?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    parse_node_name(name.as_str().ok()?)
}
