//! The requests of the routes under `/v1/strict`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::error::{HostError, Result};

/// A request whose unknown fields are an error.
#[derive(Deserialize)]
pub(super) struct Strict<T> {
    #[serde(flatten)]
    known: T,
    #[serde(flatten)]
    unknown: BTreeMap<String, IgnoredAny>,
}

impl<T> Strict<T> {
    pub(super) fn into_known(self) -> Result<T> {
        if let Some(field) = self.unknown.keys().next() {
            return Err(HostError::invalid(format!(
                "this host does not know the setting \"{field:.80}\"; correct it, or \
                 upgrade the host"
            )));
        }
        Ok(self.known)
    }
}
