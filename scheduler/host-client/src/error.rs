//! The ways in which a call fails.

use std::io;
use std::path::PathBuf;

use tidepool_proto::api::ApiError;
use tidepool_proto::release::Release;
use tidepool_proto::{ErrorKind, ErrorReason};

pub(crate) type Result<T> = std::result::Result<T, ClientError>;

/// A failed call.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The host answered with an error. `errno` comes from the file system of a sandbox.
    #[error("{error}")]
    Api { error: ApiError, errno: Option<i32> },
    /// A failure without an [`ApiError`], as from a proxy.
    #[error(
        "the host daemon answered with HTTP status {code}{}",
        after_colon(text)
    )]
    Status { code: u16, text: String },
    /// No daemon was reached on its socket. Nothing was sent.
    #[error("cannot connect to the host daemon at {}: {source}", path.display())]
    NoSocket { path: PathBuf, source: io::Error },
    /// No host was reached in the network. Nothing was sent.
    #[error("cannot connect to the host at {addr}: {source}")]
    NoHost { addr: String, source: io::Error },
    /// The caller's own certificate cannot be read.
    #[error("cannot use the certificate{place}: {reason}")]
    BadCertificate { place: String, reason: String },
    /// One side does not accept the other's certificate. A retry fails again.
    #[error("{0}")]
    CertificateRefused(String),
    /// The host has this version, which is too old. The call was not sent.
    #[error(
        "the host runs {0:.40}, and this client needs {oldest} or newer; upgrade the host, or use \
         a client of the host's release",
        oldest = Release::OLDEST_PEER
    )]
    OldHost(String),
    /// The connection ended early. The host may have carried out the request.
    #[error("the connection to the host daemon was lost: {0}")]
    Lost(String),
    /// HTTP cannot carry the request, or the client knows no host. Nothing was sent.
    #[error("{0}")]
    Unsendable(String),
    /// The caller's stream of bytes failed.
    #[error("cannot read the data to send: {0}")]
    Upload(String),
    /// The response is too long, or of another type. `start` quotes it.
    #[error("unexpected answer from the host daemon: {reason}")]
    Unexpected {
        reason: String,
        start: Option<String>,
    },
}

impl ClientError {
    /// Returns whether the same request may succeed later, for example after a failover.
    pub fn may_pass(&self) -> bool {
        !self.is_of_file() && matches!(self.kind(), ErrorKind::Unavailable | ErrorKind::Fenced)
    }

    /// Like [`Self::may_pass`], without the failures that last until somebody acts.
    pub fn ends_with_failover(&self) -> bool {
        use ErrorReason::{Dead, NoRoom, OutOfMemory, Stranded};
        self.may_pass() && !matches!(self.reason(), Some(Dead | NoRoom | OutOfMemory | Stranded))
    }

    /// Returns whether the file system of a sandbox has refused the request.
    pub fn is_of_file(&self) -> bool {
        matches!(self, Self::Api { errno: Some(_), .. })
    }

    /// Returns the cause that the host has named, if any.
    pub fn reason(&self) -> Option<ErrorReason> {
        match self {
            Self::Api { error, .. } => error.reason,
            _ => None,
        }
    }

    /// Returns the kind, which tells the caller how to react.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Api { error, .. } => error.kind,
            Self::Status { code, .. } => match code {
                400 | 413 | 415 | 422 => ErrorKind::Invalid,
                403 => ErrorKind::Denied,
                404 => ErrorKind::NotFound,
                409 => ErrorKind::Conflict,
                503 => ErrorKind::Unavailable,
                _ => ErrorKind::Failed,
            },
            Self::NoSocket { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                ErrorKind::Denied
            }
            Self::NoSocket { .. } | Self::NoHost { .. } | Self::Lost(_) => ErrorKind::Unavailable,
            Self::BadCertificate { .. } | Self::Unsendable(_) => ErrorKind::Invalid,
            Self::CertificateRefused(_) => ErrorKind::Denied,
            Self::OldHost(_) | Self::Upload(_) | Self::Unexpected { .. } => ErrorKind::Failed,
        }
    }
}

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        Self::Api { error, errno: None }
    }
}

fn after_colon(text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    format!(": {text}")
}
