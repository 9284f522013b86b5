//! The rights of a caller, which follow from its connection. `docs/threat-model.md` has the roles.

use axum::extract::FromRequestParts;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use tidepool_proto::ErrorKind;
use tidepool_store_node::Role;

use crate::error::HostError;
use crate::membership::tls::TlsListener;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Authority {
    /// Root on this host, or the holder of an operator's certificate.
    Operator,
    /// A user or a host of this host's domain, or a member of a team.
    Tenant,
}

impl Connected<IncomingStream<'_, TlsListener>> for Authority {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Self {
        match stream.io().role() {
            Some(Role::Operator) => Self::Operator,
            _ => Self::Tenant,
        }
    }
}

/// An extractor that refuses all callers but operators.
pub(super) struct Operator;

impl<S: Sync> FromRequestParts<S> for Operator {
    type Rejection = HostError;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, HostError> {
        match request.extensions.get() {
            Some(ConnectInfo(Authority::Operator)) => Ok(Self),
            _ => Err(HostError::new(
                ErrorKind::Denied,
                "this request needs an operator's certificate, or the socket of a host; \
                 `tidepool-store issue-client --role operator` makes one",
            )),
        }
    }
}
