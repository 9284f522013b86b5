//! Requests for the files of a running sandbox. The host daemon serves them to the CLI and the
//! gateway.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::error::ErrorKind;

/// The command that carries out file requests inside every sandbox.
pub const FILE_TOOL: [&str; 2] = ["/.tidepool/init", "files"];

/// The start of each key that `tidepool ssh` chooses for a command.
pub const SSH_KEY_PREFIX: &str = "ssh-";

/// Words a command line for people: the commands that `tidepool ssh` runs by itself get names.
pub fn name_command(line: &str, key: &str) -> String {
    let arguments = line.strip_prefix(&FILE_TOOL.join(" "));
    let arguments = arguments.filter(|_| key.starts_with(SSH_KEY_PREFIX));
    match Vec::from_iter(arguments.unwrap_or_default().split_whitespace())[..] {
        ["sftp"] => "(SFTP session)".into(),
        ["stat", "/"] => "(change by scp or SFTP)".into(),
        ["listen", port] => format!("(port {port} of ssh -R)"),
        _ => line.into(),
    }
}

/// The parameters of a file request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct FileQuery {
    /// Absolute, or from the sandbox's working directory. `~` is the user's home.
    pub path: String,
    /// The user whose permissions apply. Default: that of the sandbox.
    pub user: Option<String>,
    /// The service of a group in which it acts. Default: the default service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The path is a directory, and the bytes are a tar of its entries.
    pub archive: bool,
    /// The permission bits of a written file, in decimal. Default: unchanged, or 0o644.
    pub mode: Option<u32>,
    /// The number of levels to list. Default: 1.
    pub depth: Option<u32>,
    /// Watches the directories below too.
    pub recursive: bool,
    /// The idempotency key of a write. A repeated request writes nothing.
    pub key: String,
    /// Acts with the permissions of root. `user` still gives the meaning of `~`, and becomes the
    /// owner of a written file and of new directories. Not for writing an archive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub as_root: bool,
    /// The first byte of a file to read. Default: 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// A JSON object of texts, which replaces the `metadata` of a written file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<String>,
    /// A write ends no turn and leaves its key unused. The next turn commits it, and a restore
    /// before that undoes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub defer: bool,
}

/// Changes the names in a sandbox's tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeFiles {
    #[serde(flatten)]
    pub change: FileChange,
    pub user: Option<String>,
    /// The service of a group in which it acts. Default: the default service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The idempotency key. A repeated request gets the first answer.
    #[serde(default)]
    pub key: String,
    /// Acts with the permissions of root. `user` still gives the meaning of `~`, and becomes the
    /// owner of new directories.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub as_root: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum FileChange {
    /// Fails if the path exists.
    MakeDir { path: String },
    /// Replaces a file at `to`.
    Move { path: String, to: String },
    /// Removes a directory with all its entries. Succeeds if the path is absent.
    Remove { path: String },
}

/// A file of any kind. Bytes of a name that are not UTF-8 appear as U+FFFD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileInfo {
    /// Absolute.
    pub path: String,
    /// For a symbolic link: the kind of its target, or `other` if it has none.
    pub kind: FileKind,
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    /// The owner's name, or the numeric id if it has no name.
    pub owner: String,
    pub group: String,
    pub modified_ms: i64,
    /// The target of a symbolic link.
    pub link: Option<String>,
    /// The file to which a symbolic link leads, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<LinkTarget>,
    /// Its extended attributes `user.e2b.NAME`, by `NAME`. Absent if an older release runs or has
    /// started the sandbox: it lacks `target` too, and does not serve `as_root` or `offset`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// The end of a chain of symbolic links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkTarget {
    /// Absolute, and without links.
    pub path: String,
    /// The permission bits.
    pub mode: u32,
}

impl FileInfo {
    /// Formats kind and permissions as `ls -l` does.
    pub fn format_mode(&self) -> String {
        let kind = match self.kind {
            _ if self.link.is_some() => 'l',
            FileKind::File => '-',
            FileKind::Directory => 'd',
            FileKind::Other => '?',
        };
        let show = |(i, letter): (usize, char)| {
            if self.mode & (0o400_u32 >> i) == 0 {
                '-'
            } else {
                letter
            }
        };
        [kind]
            .into_iter()
            .chain("rwxrwxrwx".char_indices().map(show))
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    File,
    Directory,
    Other,
}

/// A change in a watched directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileEvent {
    /// Relative to the watched directory.
    pub path: String,
    pub kind: FileEventKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileEventKind {
    /// Also for the new name of a moved file.
    Created,
    Written,
    Removed,
    /// For the old name.
    Moved,
    /// Mode, owner or times changed.
    Metadata,
    /// Events are missing: list the directory again.
    Lost,
}

/// An `ApiError` that may come from the sandbox's file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileError {
    pub kind: ErrorKind,
    pub message: String,
    /// Absent only in errors of hosts that know no reasons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<crate::ErrorReason>,
    /// The error number of Linux, if the file system refused the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errno: Option<i32>,
}
