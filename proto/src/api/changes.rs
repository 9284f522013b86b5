//! Pages of what a turn did: the files that it changed, their lines, and its command's output.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::ChangeKind;
use crate::ids::CheckpointId;

/// Selects two checkpoints, and a page of the paths that differ.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ChangeRange {
    /// An id, a unique prefix or `@TURN`.
    pub from: String,
    /// The same.
    pub to: String,
    /// The number of paths before the page. Default: 0.
    pub skip: Option<u32>,
    /// The most paths in the page. Default: 100; more than 1000 count as 1000.
    pub limit: Option<u32>,
}

/// A page of the paths that differ between two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangePage {
    pub from: CheckpointId,
    pub to: CheckpointId,
    /// In path order, a directory before its entries.
    pub paths: Vec<ChangedPath>,
    /// Another page follows.
    pub has_more: bool,
    pub processes_differ: bool,
}

/// A path that processes see differently in two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangedPath {
    /// From the sandbox's root, which is `.`. Bytes that are not printable UTF-8 appear as `\xNN`,
    /// and a backslash appears twice.
    pub path: String,
    pub change: ChangeKind,
    /// Absent for an added path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<PathVersion>,
    /// Absent for a removed path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<PathVersion>,
}

/// A path in one checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathVersion {
    pub kind: PathKind,
    pub bytes: u64,
    /// Permission, set-id and sticky bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The type of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PathKind {
    File,
    Directory,
    Symlink,
    /// A device, a pipe or a socket.
    Special,
}

/// Selects a file in two checkpoints, and a page of its diff.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct LineRange {
    /// An id, a unique prefix or `@TURN`.
    pub from: String,
    /// The same.
    pub to: String,
    /// A path as the list of changes writes it.
    pub path: String,
    /// The number of lines before the page. Default: 0.
    pub skip: Option<u32>,
    /// The most lines in the page. Default: 200; more than 1000 count as 1000.
    pub limit: Option<u32>,
}

/// A page of the changed lines of a file, with three lines of context around them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinePage {
    pub lines: Vec<DiffLine>,
    /// The lines of all pages, and the added and removed ones among them.
    pub total: u64,
    pub added: u64,
    pub removed: u64,
    /// Why the file has no diff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_compared: Option<NotCompared>,
}

/// The reason why a file has no diff.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NotCompared {
    /// A version is not UTF-8, or has a zero byte.
    Binary,
    /// A version has more than 2 MiB.
    TooLarge,
}

/// A line of a diff.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiffLine {
    /// Its number in `from`, counted from 1. Absent for an added line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<u64>,
    /// Its number in `to`. Absent for a removed line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// At most 4096 bytes of the line, with its line feed if it has one.
    pub text: String,
    /// The line is longer than `text`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
}

/// Selects the same range of both streams of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OutputRange {
    /// The number of bytes before the page. Default: 0.
    pub skip: Option<u32>,
    /// The most bytes of each stream. Default: 64 KiB; more than 1 MiB count as 1 MiB.
    pub limit: Option<u32>,
}

/// A page of the journaled output of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutputPage {
    pub stdout: StreamPage,
    pub stderr: StreamPage,
    /// The journal lacks output of the command.
    pub truncated: bool,
}

/// A part of one output stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StreamPage {
    /// Base64.
    pub data: String,
    /// The length of the whole stream.
    pub total_bytes: u64,
}
