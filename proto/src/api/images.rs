//! Images, and the request that imports one.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{DomainId, TreeId};

/// Imports an image from this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportImage {
    pub name: String,
    /// An absolute path: a directory, a tar (plain, gzip or zstd) or an OCI layout (directory or
    /// tar).
    pub source: String,
    /// Detected if absent.
    pub kind: Option<ImageKind>,
}

/// The kind of an image's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageKind {
    Directory,
    Tar,
    OciLayout,
}

/// An imported image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageInfo {
    pub name: String,
    pub tree: TreeId,
    pub domain: DomainId,
    /// Logical bytes of its files.
    pub bytes: u64,
    pub files: u64,
    /// Bytes sent to the store: 0 if it had everything.
    pub sent_bytes: u64,
    pub created_ms: u64,
    /// Defaults from an OCI configuration.
    #[serde(default)]
    pub env: Vec<String>,
    #[serde(default)]
    pub cwd: String,
}
