//! Requests of operators about issued certificates.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::Serial;

/// A certificate of `tidepool-store issue-client`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateInfo {
    pub serial: Serial,
    pub name: String,
    /// `host`, `user` or `operator`.
    pub role: String,
    /// Empty for an operator.
    pub domain: String,
    /// The time of its issue, or of its last renewal.
    pub issued_ms: u64,
    pub expires_ms: u64,
    /// The daemon that uses it renews it.
    pub renews: bool,
    pub state: CertificateState,
}

/// The state of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    Valid,
    /// It is valid, and needs a successor soon.
    Expiring,
    Expired,
    Revoked,
}

/// Revokes a certificate for good. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RevokeCertificate {
    /// The serial number of a listed certificate, or its first 8 or more digits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// A certificate as PEM. It need not be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pem: Option<String>,
}
