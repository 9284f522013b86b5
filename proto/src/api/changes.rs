//! These types describe the files that turns changed, as pages or as a patch, and their output.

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

/// Selects two checkpoints, and the files of a patch between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PatchQuery {
    /// An id, a unique prefix or `@TURN`.
    pub from: String,
    /// The same. Default: the newest checkpoint.
    pub to: Option<String>,
    /// An absolute path. The patch has only the files below this directory, with paths relative to
    /// it. Default: `/`.
    pub dir: Option<String>,
    /// Paths to leave out, as the lines of a `.gitignore` in `dir`.
    pub exclude: Option<String>,
    /// Whether the patch holds binary files. Default: true.
    pub binary: Option<bool>,
    /// The most bytes of the patch. Default: 32 MiB; more count as 32 MiB.
    pub max_bytes: Option<u32>,
}

/// The warning that clients show for `has_newer_changes`.
pub const NEWER_CHANGES: &str = "a running sandbox may have newer changes, which this result \
lacks; they could not be saved first, or this token may only read";

/// The changes of files between two checkpoints, as `git apply` takes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Patch {
    pub from: CheckpointId,
    pub to: CheckpointId,
    /// The patch in the format of `git diff --binary`. It is empty if no file differs.
    pub text: String,
    /// The number of files in the patch.
    pub files: u64,
    /// The first 1000 changed paths that the patch lacks. Excluded paths and `.git` are not listed.
    pub left_out: Vec<LeftOutPath>,
    /// The patch holds every changed file and link that the request has selected.
    pub is_complete: bool,
    /// The request named no `to`, and the running sandbox may have changes that no checkpoint
    /// holds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_newer_changes: bool,
}

/// A changed path that a patch lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeftOutPath {
    /// Relative to `dir`, and escaped like the path of a change.
    pub path: String,
    pub reason: LeftOutReason,
}

/// The reason why a patch lacks a changed path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LeftOutReason {
    /// A version of the file has more than 16 MiB.
    TooLarge,
    /// The patch has reached `max_bytes` or 50,000 paths, or has compared 512 MiB.
    PatchFull,
    /// The file is binary, and the request says `binary=false`.
    Binary,
    /// Git refuses the name, because some file systems take it for a file of git's own.
    RefusedName,
    /// Git knows no devices, pipes and sockets.
    Special,
    /// Git knows no empty directories.
    EmptyDirectory,
}

impl LeftOutReason {
    /// Describes the reason for people.
    pub fn describe(self) -> &'static str {
        match self {
            Self::TooLarge => "it has more than 16 MiB",
            Self::PatchFull => "the patch is full",
            Self::Binary => "it is binary",
            Self::RefusedName => "git refuses its name",
            Self::Special => "it is a device, a pipe or a socket",
            Self::EmptyDirectory => "it is an empty directory",
        }
    }
}
