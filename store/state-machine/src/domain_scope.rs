//! The dedup domains that a request may touch, and the domains of rows.
//!
//! A command carries its scope ([`crate::Command::within`]), and the handlers check rows against
//! it.
//!
//! A row of the default domain stores no domain. It has the same bytes as before rows had domains,
//! so replicas of both versions agree on it.

use tidepool_proto::DomainId;

use crate::kv::ReadError;

/// The domains that a request may touch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DomainScope {
    /// Operators and store nodes may touch every domain.
    All,
    /// A host has one domain. For its requests, nothing else exists.
    Only(DomainId),
}

impl DomainScope {
    /// Returns whether the scope includes `domain`.
    pub fn includes(&self, domain: &DomainId) -> bool {
        match self {
            Self::All => true,
            Self::Only(own) => own == domain,
        }
    }

    /// Returns the domain of the rows that the request creates.
    pub(crate) fn owner(&self) -> DomainId {
        match self {
            Self::All => DomainId::default(),
            Self::Only(own) => own.clone(),
        }
    }
}

/// Returns the `domain` field of a message: empty for the default domain.
pub fn write_domain(domain: &DomainId) -> String {
    match *domain == DomainId::default() {
        true => String::new(),
        false => domain.to_string(),
    }
}

/// Parses a `domain` field written by [`write_domain`].
pub fn read_domain(text: &str) -> Result<DomainId, ReadError> {
    match text {
        "" => Ok(DomainId::default()),
        text => text
            .parse()
            .map_err(|_| ReadError(format!("a record names the invalid domain {text:?}"))),
    }
}
