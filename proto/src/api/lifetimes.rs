//! The time to live of a sandbox, and its renewal.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The time for which a sandbox lives without a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lifetime {
    /// The sandbox expires so many seconds after `renewed_ms`, at the earliest.
    pub ttl_s: u32,
    pub on_expiry: OnExpiry,
    /// The time of its creation or of its last renewal.
    pub renewed_ms: u64,
}

impl Lifetime {
    pub fn end_ms(&self) -> u64 {
        self.renewed_ms.saturating_add(u64::from(self.ttl_s) * 1000)
    }

    /// The result always differs from `self`, so that an observer sees each renewal.
    pub fn renew(self, now_ms: u64) -> Self {
        let renewed_ms = now_ms + u64::from(now_ms == self.renewed_ms);
        Self { renewed_ms, ..self }
    }
}

/// The action at the end of a sandbox's time to live.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnExpiry {
    /// The sandbox sleeps. Its next request wakes it, and renews its time.
    #[default]
    Sleep,
    /// The sandbox is deleted with its checkpoints, also if it sleeps or is stopped.
    Remove,
}

impl OnExpiry {
    pub fn name(self) -> &'static str {
        match self {
            Self::Sleep => "sleep",
            Self::Remove => "remove",
        }
    }
}

impl std::str::FromStr for OnExpiry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = [Self::Sleep, Self::Remove].into_iter();
        let found = all.find(|one| one.name() == text);
        found.ok_or_else(|| "choose sleep or remove".into())
    }
}

/// Begins the time to live of a sandbox anew. Absent fields keep their values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RenewSandbox {
    /// A new time to live. With 0, the sandbox never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_expiry: Option<OnExpiry>,
}

/// The result of a renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Renewal {
    /// The sandbox's name.
    pub sandbox: String,
    /// Absent if the sandbox never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<Lifetime>,
}
