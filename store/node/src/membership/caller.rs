//! Reads from a certificate who holds it. The server identifies each connection as a [`Caller`].
//!
//! A certificate's organisational unit is the holder's [`Role`], and its common name identifies the
//! holder (`node-3`). Certificates of hosts and users also name a dedup domain, in the alternative
//! name `tidepool-domain:NAME`.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tidepool_proto::certificates::{IssuedCertificate, Serial};
use tidepool_proto::{DomainId, NodeId};
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::{
    CertificateFacts, find_peer_certificate, parse_node_name,
};
use tidepool_store_state_machine::DomainScope;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::error::StoreError;

pub(super) const DOMAIN_SCHEME: &str = "tidepool-domain:";

/// The role in a certificate. It decides which requests are allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A host that runs the sandboxes of a domain. It reads and writes their data.
    Host(DomainId),
    /// A person or program that manages the cluster. It reads and removes data of all domains, but
    /// writes no sandbox data.
    Operator,
    /// A person or program that uses the sandboxes of a domain through the API of its hosts. The
    /// store serves it nothing.
    User(DomainId),
    /// A store node.
    Store,
    /// The holder of a join token. It may only ask to become a node.
    Join,
}

impl Role {
    /// Returns the name that certificates use.
    pub fn name(&self) -> &'static str {
        match self {
            Role::Host(_) => "host",
            Role::Operator => "operator",
            Role::User(_) => "user",
            Role::Store => "store",
            Role::Join => "join",
        }
    }

    fn from_name(name: &str, domain: DomainId) -> Option<Self> {
        let roles = [
            Role::Host(domain.clone()),
            Role::Operator,
            Role::User(domain),
            Role::Store,
            Role::Join,
        ];
        roles.into_iter().find(|r| r.name() == name)
    }

    /// Returns the domain, or `None` for roles that are not limited to one.
    pub fn domain(&self) -> Option<&DomainId> {
        match self {
            Role::Host(domain) | Role::User(domain) => Some(domain),
            Role::Operator | Role::Store | Role::Join => None,
        }
    }

    /// Returns the domains that requests of this role may touch.
    pub(crate) fn scope(&self) -> DomainScope {
        let domain = self.domain().cloned();
        domain.map_or(DomainScope::All, DomainScope::Only)
    }
}

/// Reads the role in a certificate, which must have been verified.
pub fn role_of(certificate: &[u8]) -> Result<Role, StoreError> {
    Ok(Caller::from_certificate(certificate)?.role)
}

/// Names the holder of a verified certificate as `ROLE:NAME#SERIAL`.
pub fn holder_of(certificate: &[u8]) -> Result<String, StoreError> {
    let holder = Caller::from_certificate(certificate)?;
    let (role, serial) = (holder.role.name(), holder.serial.short());
    Ok(format!("{role}:{}#{serial}", holder.name))
}

/// Reads the role in a client's own certificate.
pub fn role_of_identity(identity: &ClientIdentity) -> Result<Role, StoreError> {
    role_of(&CertificateDer::from_pem_slice(identity.cert.as_bytes()).map_err(pki_error)?)
}

/// Describes a certificate for the list of issued ones.
pub(crate) fn describe_issued(pem: &str) -> Result<IssuedCertificate, StoreError> {
    let der = decode_pem(pem)?;
    let holder = Caller::from_certificate(&der)?;
    let validity = CertificateFacts::from_der(&der)
        .map_err(pki_error)?
        .validity;
    Ok(IssuedCertificate {
        serial: holder.serial.0.to_vec().into(),
        role: holder.role.name().to_owned(),
        domain: holder
            .role
            .domain()
            .map_or(String::new(), ToString::to_string),
        name: holder.name,
        issued_ms: validity.issued_ms,
        expires_ms: validity.expires_ms,
        renews: validity.renews,
        revoked: false,
    })
}

pub(super) fn decode_pem(pem: &str) -> Result<CertificateDer<'static>, StoreError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(pki_error)
}

/// Reads the domain in a certificate. One without a domain is for the default domain.
fn domain_of(certificate: &X509Certificate<'_>) -> Result<DomainId, StoreError> {
    let names = certificate.subject_alternative_name().map_err(pki_error)?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let mut domains = names.filter_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix(DOMAIN_SCHEME),
        _ => None,
    });
    domains.next().map_or(Ok(DomainId::default()), |domain| {
        domain.parse().map_err(pki_error)
    })
}

pub(super) fn pki_error(e: impl std::fmt::Display) -> StoreError {
    StoreError::Pki(e.to_string())
}

/// The other side of a connection, as its certificate describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    /// The certificate's common name.
    pub(crate) name: String,
    /// The hash of the certificate.
    pub(crate) certificate: [u8; 32],
    pub(crate) serial: Serial,
}

impl Caller {
    /// Identifies the other side of a connection. TLS has verified its certificate.
    pub(crate) fn of(connection: &quinn::Connection) -> Result<Self, StoreError> {
        let certificate = find_peer_certificate(connection);
        Self::from_certificate(
            &certificate.ok_or_else(|| pki_error("the connection has no certificate"))?,
        )
    }

    pub(super) fn from_certificate(der: &[u8]) -> Result<Self, StoreError> {
        let (_, cert) = X509Certificate::from_der(der).map_err(pki_error)?;
        let domain = domain_of(&cert)?;
        let subject = cert.subject();
        let mut units = subject.iter_organizational_unit();
        let role = units
            .next()
            .and_then(|u| u.as_str().ok())
            .and_then(|name| Role::from_name(name, domain))
            .ok_or_else(|| pki_error("the certificate does not name a role"))?;
        let mut names = subject.iter_common_name();
        let name = names.next().and_then(|n| n.as_str().ok());
        Ok(Self {
            role,
            name: name.unwrap_or_default().to_owned(),
            certificate: *blake3::hash(der).as_bytes(),
            serial: CertificateFacts::from_der(der).map_err(pki_error)?.serial,
        })
    }

    /// Returns the id of a store node, or `None` for other callers.
    pub(crate) fn node(&self) -> Option<NodeId> {
        parse_node_name(&self.name).filter(|_| self.role == Role::Store)
    }
}
