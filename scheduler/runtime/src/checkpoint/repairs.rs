//! The list of repairs: the state that CRIU cannot restore, and that the host restores for it.
//!
//! `survey` writes the list beside the images, and `repair` carries it out: see
//! `docs/design/48-repairs.md`.

use super::main_threads::EndedMainThread;
use super::proc_files::ProcFile;
use super::removed_dirs::RemovedDir;
use super::socket_files::SocketFile;
use super::tcp::Connection;
use super::terminals::TerminalQueues;
use super::unix_clients::WaitingClient;
use crate::error::Result;
use crate::files::read_json;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::Path;

/// The file beside the images; absent if nothing needs a repair.
const FILE: &str = "repairs.json";
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The repairs of one dump. Files are named by their ids in the images.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Repairs {
    pub(super) main_threads: Vec<EndedMainThread>,
    pub(super) removed_dirs: Vec<RemovedDir>,
    /// Other paths for the removed files that CRIU cannot make under their old ones.
    pub(super) moved_files: BTreeMap<u64, OsString>,
    pub(super) proc_files: BTreeMap<u64, ProcFile>,
    pub(super) socket_files: Vec<SocketFile>,
    pub(super) unix_clients: Vec<WaitingClient>,
    pub(super) tcp_connections: Vec<Connection>,
    pub(super) terminals: Vec<TerminalQueues>,
}

impl Repairs {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether restored processes have to make system calls for these repairs.
    pub(super) fn needs_calls(&self) -> bool {
        !self.main_threads.is_empty()
            || self.proc_files.values().any(ProcFile::is_late)
            || self.socket_files.iter().any(SocketFile::is_listening)
    }

    pub(super) fn save(&self, images: &Path) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let json = serde_json::to_vec(self)?;
        if json.len() as u64 > MAX_FILE_BYTES {
            let text = "the processes hold too many sockets and removed files; close some";
            return Err(io::Error::other(text));
        }
        fs::write(images.join(FILE), json)
    }

    pub(super) fn load(images: &Path) -> Result<Self> {
        let path = images.join(FILE);
        if !path.exists() {
            return Ok(Self::default());
        }
        read_json(&path, MAX_FILE_BYTES)
    }
}
