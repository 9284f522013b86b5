//! The sandbox that one request names. `registry.rs` and `locator.rs` resolve it. See
//! `docs/design/71-large-fleets.md`.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path};
use axum::http::HeaderName;
use axum::http::request::Parts;
use tidepool_host_client::FORWARDED;
use tidepool_proto::SandboxId;

use crate::error::HostError;

/// The id to which the forwarding host has bound the name in the path.
pub const BOUND_ID: HeaderName = HeaderName::from_static("tidepool-bound-id");

/// A name, an id or the start of an id. Its first resolution binds it and all its clones to one id,
/// so a request never goes on with a later sandbox of the same name.
#[derive(Clone)]
pub struct SandboxRef {
    text: Arc<str>,
    id: Arc<OnceLock<SandboxId>>,
}

impl SandboxRef {
    pub fn new(text: &str) -> Self {
        Self {
            text: text.into(),
            id: Arc::default(),
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns `None` before the first resolution.
    pub fn id(&self) -> Option<SandboxId> {
        self.id.get().copied()
    }

    /// Has no effect after the first call.
    pub fn bind(&self, id: SandboxId) {
        self.id.get_or_init(|| id);
    }

    pub fn describe_absence(&self) -> HostError {
        HostError::not_found(format!(
            "there is no sandbox {:?}; `tidepool sandbox list` lists all sandboxes",
            self.text
        ))
    }
}

/// All middleware and the handler of a request share one reference to the sandbox in its path.
impl<S: Send + Sync> FromRequestParts<S> for SandboxRef {
    type Rejection = PathRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, PathRejection> {
        if let Some(shared) = parts.extensions.get::<Self>() {
            return Ok(shared.clone());
        }
        let Path(path) = Path::<HashMap<String, String>>::from_request_parts(parts, state).await?;
        let which = Self::new(path.get("sandbox").map_or("", String::as_str));
        // The access check takes `FORWARDED` from a team's member, who must not choose any id.
        let bound = parts.headers.remove(BOUND_ID);
        let bound = bound.filter(|_| parts.headers.contains_key(FORWARDED));
        if let Some(id) = bound.and_then(|id| id.to_str().ok()?.parse().ok()) {
            which.bind(id);
        }
        parts.extensions.insert(which.clone());
        Ok(which)
    }
}

impl From<SandboxId> for SandboxRef {
    fn from(id: SandboxId) -> Self {
        let bound = Self::new(&id.to_string());
        bound.bind(id);
        bound
    }
}

impl fmt::Display for SandboxRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
