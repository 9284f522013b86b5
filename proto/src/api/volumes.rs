//! Named volumes, their files, and their places in sandboxes.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::ids::SandboxId;

/// A volume at a path of a new sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeMount {
    /// The volume must exist.
    pub name: String,
    /// An absolute path. The volume hides the files that the image has there.
    pub path: String,
    /// The sandbox gets the files that the volume has at its creation, and cannot change them.
    /// Without this, the sandbox is the volume's only writer until it is removed with `forget`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// The files of an image at a path of a new sandbox, which cannot change them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageMount {
    /// An unknown image is pulled if its name has a tag, a digest or a `/`.
    pub image: String,
    /// An absolute path.
    pub path: String,
}

/// A volume or an image at a path of an existing sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachedVolume {
    /// The name of the volume or of the image.
    pub name: String,
    /// Without the symbolic links of the sandbox's image.
    pub path: String,
    pub access: VolumeAccess,
}

/// The relation between a sandbox and the files at one of its paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAccess {
    /// Each turn of the sandbox commits the volume too.
    Write,
    /// It reads the files that the volume had at its creation.
    Read,
    /// It has its own copy, whose changes do not reach the volume. A fork of a writer has this.
    Copy,
    /// It reads the files of an image.
    Image,
}

/// Creates an empty volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateVolume {
    /// If set, repeating the request is no conflict: it answers with the volume of the first.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

/// A directory with a name, which outlives sandboxes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeInfo {
    pub name: String,
    pub created_ms: u64,
    /// The sum of the lengths of its files. Absent while it has a writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The number of its entries that are no directories. Absent while it has a writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<VolumeWriter>,
}

/// The sandbox whose newest checkpoint has the files of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeWriter {
    /// The sandbox's name.
    pub sandbox: String,
    pub id: SandboxId,
    /// The volume's path in the sandbox. In a group, the path begins with the service.
    pub path: String,
}

/// The parameters of a volume's removal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RemoveVolumeQuery {
    /// Also removes a volume that has a writer. That sandbox keeps the files as its own.
    #[serde(default)]
    pub force: bool,
}

/// The parameters of a request that reads files of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct VolumePath {
    /// From the top of the volume. Symbolic links are not followed.
    pub path: String,
    /// The number of levels to list. Default: 1.
    pub depth: Option<u32>,
}

/// The entry of a volume that a request writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams, ToSchema)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct VolumeTarget {
    /// From the top of the volume. Symbolic links are not followed.
    pub path: String,
    /// The permission bits, in decimal. Default: unchanged, or 0o644 for a new file and 0o755 for a
    /// new directory.
    pub mode: Option<u32>,
    /// At most 65535. Default: unchanged, or 0.
    pub uid: Option<u32>,
    /// At most 65535. Default: unchanged, or 0.
    pub gid: Option<u32>,
    /// Makes missing parent directories, replaces an existing file, and accepts an existing
    /// directory.
    pub force: bool,
}

/// Changes an entry of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeVolume {
    pub op: VolumeOperation,
    #[serde(flatten)]
    pub target: VolumeTarget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeOperation {
    MakeDir,
    /// Sets the mode and the owner.
    SetMetadata,
    /// Removes a directory with all its entries.
    Remove,
}

/// A file of any kind in a volume. Bytes of a name that are not UTF-8 appear as U+FFFD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeEntry {
    /// From the top of the volume, which is `/`.
    pub path: String,
    /// `other` for a symbolic link.
    pub kind: super::files::FileKind,
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified_ms: i64,
    /// The target of a symbolic link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}
