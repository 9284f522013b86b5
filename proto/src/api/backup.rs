//! Backups of all sandboxes and images of a host's domain.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::SandboxState;
use crate::ids::{SandboxId, TurnNo};

/// Names the place of backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct BackupLocation {
    /// An absolute path on the host, or `s3://BUCKET/PREFIX`. Default: the host's `backup-to`.
    pub location: Option<String>,
}

/// Names one backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct BackupChoice {
    /// Default: the host's `backup-to`.
    pub location: Option<String>,
    /// The number of the backup. Default: the newest one.
    pub backup: Option<u64>,
}

/// One backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupInfo {
    /// Counts the backups of a location, from 1.
    pub number: u64,
    /// Its start. It has every turn that was committed before.
    pub created_ms: u64,
    /// The id of the cluster that it was made of. A founding anew changes it.
    pub cluster: String,
    pub sandboxes: u64,
    pub images: u64,
    /// The stored bytes that it needs, with those that it shares with other backups.
    pub bytes: u64,
    /// The bytes of the packs that it added.
    pub added_bytes: u64,
    /// The sandboxes and images that it lacks, because the store could not supply them.
    pub missing: Vec<BackupProblem>,
}

/// A sandbox or an image that an operation failed for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupProblem {
    /// Such as `sandbox web` or `image python`.
    pub subject: String,
    pub reason: String,
}

/// The backups at a location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupList {
    pub location: String,
    /// Oldest first.
    pub backups: Vec<BackupInfo>,
    /// The numbers of backups whose snapshot is damaged.
    pub unreadable: Vec<u64>,
}

/// A new backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedBackup {
    pub backup: BackupInfo,
    /// The bytes of all objects that were written for it.
    pub sent_bytes: u64,
    /// The older backups that were deleted then. Only at the host's `backup-to`.
    pub pruned: Option<PrunedBackups>,
    /// The reason why older backups could not be deleted.
    pub prune_error: Option<String>,
}

/// The sandboxes and images of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupContents {
    pub backup: BackupInfo,
    pub sandboxes: Vec<SandboxInBackup>,
    pub images: Vec<String>,
}

/// A sandbox at the time of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxInBackup {
    pub name: String,
    pub id: SandboxId,
    pub state: SandboxState,
    /// Its last turn.
    pub turn: TurnNo,
}

/// The result of reading a whole backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerifiedBackup {
    pub backup: BackupInfo,
    pub packs: u64,
    pub read_bytes: u64,
    /// The next backup sends their chunks again.
    pub damaged_packs: Vec<String>,
    /// The sandboxes and images that this backup cannot restore.
    pub damaged: Vec<BackupProblem>,
}

/// Restores sandboxes and images from a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RestoreBackup {
    /// Default: the host's `backup-to`.
    pub location: Option<String>,
    /// Default: the newest one. Required if the location has backups of several clusters.
    pub backup: Option<u64>,
    /// The names of sandboxes. They come with their images. Default: all sandboxes and images.
    pub sandboxes: Vec<String>,
    /// Leave all sandboxes stopped.
    pub no_start: bool,
}

/// The result of a restore from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredBackup {
    pub backup: BackupInfo,
    /// The restored sandboxes, each with its present state.
    pub sandboxes: Vec<SandboxInBackup>,
    /// The restored images.
    pub images: Vec<String>,
    /// The restored volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The sandboxes that the cluster has already. They are unchanged.
    pub existing: Vec<String>,
    /// The sandboxes and images that were not restored, did not start, or lost their processes.
    pub failed: Vec<BackupProblem>,
    /// Facts worth knowing: what retention rules do to restored sandboxes, and ended tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<BackupProblem>,
    /// The bytes of the chunks that the store lacked.
    pub stored_bytes: u64,
}

/// Deletes the backups that the host's `backup-keep-` options do not keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PruneBackups {
    /// Default: the host's `backup-to`.
    pub location: Option<String>,
    /// Only report.
    pub dry_run: bool,
}

/// Deletes one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemoveBackup {
    /// Default: the host's `backup-to`.
    #[serde(default)]
    pub location: Option<String>,
    pub backup: u64,
}

/// The result of deleting backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrunedBackups {
    /// The numbers of the deleted backups.
    pub removed: Vec<u64>,
    /// The count of the others.
    pub kept: u64,
    pub freed_bytes: u64,
    /// Nothing was deleted.
    pub dry_run: bool,
}
