//! The sandbox that one request names. `registry.rs` and `locator.rs` resolve it. See
//! `docs/design/71-large-fleets.md`.

use std::fmt;
use std::sync::{Arc, OnceLock};

use tidepool_proto::SandboxId;

use crate::error::HostError;

/// A name, an id or the start of an id. Its first resolution binds it and all its clones to one id,
/// so a request never goes on with a later sandbox of the same name.
#[derive(Clone)]
pub(crate) struct SandboxRef {
    text: Arc<str>,
    id: Arc<OnceLock<SandboxId>>,
}

impl SandboxRef {
    pub(crate) fn new(text: &str) -> Self {
        Self {
            text: text.into(),
            id: Arc::default(),
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns `None` before the first resolution.
    pub(crate) fn id(&self) -> Option<SandboxId> {
        self.id.get().copied()
    }

    /// Has no effect after the first call.
    pub(crate) fn bind(&self, id: SandboxId) {
        self.id.get_or_init(|| id);
    }

    pub(crate) fn describe_absence(&self) -> HostError {
        HostError::not_found(format!(
            "there is no sandbox {:?}; `tidepool sandbox list` lists all sandboxes",
            self.text
        ))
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
