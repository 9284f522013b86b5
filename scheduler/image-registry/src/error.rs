//! The error of a request to a registry, with a kind for the API.

use std::error::Error;
use std::time::Instant;

use tidepool_proto::ErrorKind;

/// A registry chooses these texts, so they are cut.
const MAX_QUOTED_CHARS: usize = 300;

pub(crate) type Result<T> = std::result::Result<T, RegistryError>;

#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct RegistryError {
    pub kind: ErrorKind,
    pub(crate) message: String,
    pub(crate) retry: Retry,
}

/// Whether a failed request is worth repeating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    Never,
    /// No connection came about. Unless one has before, the address is probably wrong.
    IfReachedBefore,
    Soon,
    /// The server has named this time.
    At(Instant),
}

impl RegistryError {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            retry: Retry::Never,
        }
    }

    /// Makes an error after which the request is repeated.
    pub(crate) fn passing(message: impl Into<String>) -> Self {
        Self {
            retry: Retry::Soon,
            ..Self::new(ErrorKind::Unavailable, message)
        }
    }

    pub(crate) fn of_file(e: &std::io::Error) -> Self {
        let kind = match e.kind() {
            std::io::ErrorKind::StorageFull => ErrorKind::Unavailable,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, format!("cannot keep the download on this host: {e}"))
    }

    /// Adds why HTTPS failed before, unless the server evidently speaks plain HTTP.
    pub(crate) fn after_tls_failure(mut self, tls_failure: Option<String>) -> Self {
        let is_unclear = self.kind == ErrorKind::Failed || self.retry == Retry::IfReachedBefore;
        if let Some(first) = tls_failure.filter(|first| is_unclear && *first != self.message) {
            self.message = format!("by HTTPS: {first}; by HTTP: {}", self.message);
        }
        self
    }

    pub(crate) fn of_status(status: u16, text: &str) -> Self {
        let text = quote(text);
        match status {
            401 | 403 => Self::new(
                ErrorKind::Denied,
                format!(
                    "access is denied ({text}); the image does not exist, or needs other \
                     credentials"
                ),
            ),
            404 => Self::new(ErrorKind::NotFound, format!("not found ({text})")),
            429 => Self::passing(format!(
                "its rate limit is reached ({text}); wait, log in, or use a mirror"
            )),
            408 | 500.. => Self::passing(format!("status {status} ({text})")),
            _ => Self::new(ErrorKind::Failed, format!("refused ({text})")),
        }
    }
}

impl From<reqwest::Error> for RegistryError {
    fn from(e: reqwest::Error) -> Self {
        let retry = if e.is_connect() {
            Retry::IfReachedBefore
        } else if e.is_builder() || e.is_redirect() {
            Retry::Never
        } else {
            Retry::Soon
        };
        // The URL of a redirected request holds a signature.
        let text = describe_causes(&e.without_url());
        Self {
            retry,
            ..Self::passing(text)
        }
    }
}

fn describe_causes(e: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    for cause in std::iter::successors(Some(e), |e| (*e).source()) {
        let more = cause.to_string();
        if !text.contains(&more) {
            text += if text.is_empty() { "" } else { ": " };
            text += &more;
        }
    }
    quote(&text)
}

/// Makes foreign text fit for one line of a message.
pub(crate) fn quote(text: &str) -> String {
    let start = text.trim().chars().take(MAX_QUOTED_CHARS);
    start
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
