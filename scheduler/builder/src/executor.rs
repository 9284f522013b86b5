//! The commands and downloads of a build, as the daemon's back end carries them out.

use std::path::PathBuf;

use tidepool_proto::TreeId;

use crate::error::Result;

/// The name of the only entry of a mounted tree, and of the directory of a download.
pub const ONLY_ENTRY: &str = "entry";

/// It may hold secrets, so it has no `Debug`.
#[derive(Clone)]
pub struct Command {
    pub argv: Vec<String>,
    /// `KEY=VALUE`. The last one with a name counts.
    pub env: Vec<Vec<u8>>,
    /// Adds `USER` and `LOGNAME`.
    pub is_login: bool,
    pub cwd: String,
    pub user: String,
    pub has_network: bool,
    pub mounts: Vec<Mount>,
}

#[derive(Clone)]
pub struct Mount {
    /// Absolute, and without links.
    pub target: String,
    pub source: MountSource,
    pub is_writable: bool,
}

#[derive(Clone)]
pub enum MountSource {
    /// A copy of the tree's [`ONLY_ENTRY`].
    Tree(TreeId),
    /// An empty directory in memory.
    Tmpfs { max_bytes: Option<u64> },
    /// A file in memory.
    File {
        content: Vec<u8>,
        mode: u32,
        owner: (u32, u32),
    },
}

#[derive(Debug, Clone, Copy)]
pub enum Stream {
    Stdout,
    Stderr,
}

/// The end of a command and of all its processes. The directories last until the next command.
#[derive(Debug, Default)]
pub struct Outcome {
    pub exit_code: u8,
    /// The changed files, in the form of an overlay's upper.
    pub changes: PathBuf,
    /// For each mount of a tree, by the mount's index: the copy as the command left it.
    pub mounted: Vec<(usize, PathBuf)>,
    /// The limits that the command has met, a sentence each.
    pub notes: Vec<String>,
}

pub struct Download<'a> {
    pub url: &'a str,
    /// Such as `sha256:HEX`.
    pub checksum: Option<&'a str>,
    /// `http_proxy=URL` and its kin.
    pub proxies: &'a [String],
}

/// Runs the commands of one build. It neither journals nor checkpoints them.
pub trait Executor {
    fn run_command(
        &mut self,
        files: TreeId,
        command: &Command,
        output: &mut dyn FnMut(Stream, &[u8]) -> Result<()>,
    ) -> Result<Outcome>;

    /// Fails if the directories that it has returned may have lost writes. Call it after reading
    /// them.
    fn check_files(&self) -> Result<()>;

    /// Tells that the last command has left exactly this tree, so the next one need not fetch it.
    fn keep_files(&mut self, files: TreeId);

    /// Fetches a URL with the network access of a command on `files`. Returns a directory with the
    /// file as its [`ONLY_ENTRY`], which lasts until the next call.
    fn download(&mut self, files: TreeId, download: &Download<'_>) -> Result<PathBuf>;
}
