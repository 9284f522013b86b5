//! The stored record of a named volume. Hosts write it, and backups read it.
//!
//! To store nodes and backups of every release it is a hidden image, so they keep its chunks. See
//! `docs/design/94-volumes.md`.

use serde::{Deserialize, Serialize};

use crate::api::ImageInfo;
use crate::api::volumes::VolumeWriter;
use crate::ids::DomainId;

pub const ROW_PREFIX: &str = ".volume/";
/// For so long nobody replaces the row of a removed volume, whose deletion may be under way.
pub const BLOCKED_NAME_MS: u64 = 15_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its files. Those in the newest checkpoint of a writer take their place.
    #[serde(flatten)]
    pub saved: ImageInfo,
    /// It counts only as long as its sandbox exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<VolumeWriter>,
    /// `saved` comes from a checkpoint of `writer`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_saved_by_writer: bool,
    /// The idempotency key of its creation, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The volume was removed at this time, and its row is about to follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_ms: Option<u64>,
}

/// Names the row of a volume among those of the images, which all domains share.
pub fn name_row(domain: &DomainId, volume: &str) -> String {
    format!("{ROW_PREFIX}{domain}/{volume}")
}

/// Returns the name of the volume in a row, or `None` for the row of an image.
pub fn find_volume_name(row: &str) -> Option<&str> {
    Some(row.strip_prefix(ROW_PREFIX)?.split_once('/')?.1)
}
