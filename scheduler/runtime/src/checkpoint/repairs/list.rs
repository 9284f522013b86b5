//! The list of repairs: the state that CRIU cannot restore, and that the host restores for it.
//!
//! `survey` writes the list beside the images, and `apply` carries it out: see
//! `docs/design/48-repairs.md`.

use super::files::listings::Listing;
use super::files::proc_files::ProcFile;
use super::files::removed_dirs::RemovedDir;
use super::files::terminals::TerminalQueues;
use super::processes::main_threads::EndedMainThread;
use super::sockets::socket_files::SocketFile;
use super::sockets::tcp::Connection;
use super::sockets::unix_clients::WaitingClient;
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
pub(crate) struct Repairs {
    pub(crate) main_threads: Vec<EndedMainThread>,
    pub(crate) removed_dirs: Vec<RemovedDir>,
    /// Other paths for the removed files that CRIU cannot make under their old ones.
    pub(crate) moved_files: BTreeMap<u64, OsString>,
    pub(crate) proc_files: BTreeMap<u64, ProcFile>,
    pub(crate) socket_files: Vec<SocketFile>,
    pub(crate) unix_clients: Vec<WaitingClient>,
    pub(crate) tcp_connections: Vec<Connection>,
    pub(crate) terminals: Vec<TerminalQueues>,
    pub(crate) listings: Vec<Listing>,
}

impl Repairs {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether restored processes have to make system calls for these repairs.
    pub(crate) fn needs_calls(&self) -> bool {
        !self.main_threads.is_empty()
            || self.proc_files.values().any(ProcFile::is_late)
            || self.socket_files.iter().any(SocketFile::is_listening)
    }

    pub(crate) fn save(&self, images: &Path) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let json = serde_json::to_vec(self)?;
        if json.len() as u64 > MAX_FILE_BYTES {
            let text = format!(
                "the processes hold too many sockets and removed files for a list of {} MiB; \
                 close some",
                MAX_FILE_BYTES >> 20
            );
            return Err(io::Error::other(text));
        }
        fs::write(images.join(FILE), json)
    }

    pub(crate) fn load(images: &Path) -> Result<Self> {
        let path = images.join(FILE);
        if !path.exists() {
            return Ok(Self::default());
        }
        read_json(&path, MAX_FILE_BYTES)
    }
}
