//! The files and messages between a page server and the daemon.
//!
//! A server outlives its daemon, so the next release has to understand them: see
//! `docs/reference/formats.md`.

use super::ranges::Run;
use crate::fingerprints::FingerprintKey;
use crate::processes::read_process;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

/// The server's working directory, in the bundle.
pub(crate) const DIR: &str = "page-server";
/// A [`Job`]. The server locks it while it traces processes.
pub(crate) const JOB_FILE: &str = "job";
/// The names of the packs. It exists as long as the sandbox needs its server, which locks it.
/// The server replaces the name of a spent pack with [`crate::SPENT_PACK`].
pub(crate) const NEEDED_FILE: &str = "needed";
/// The reason for which the server or its guard has ended the sandbox.
pub(crate) const FAILURE_FILE: &str = "failure";
/// Takes one [`Request`] for each connection.
pub(crate) const SOCKET_FILE: &str = "socket";
const MAX_MESSAGE_BYTES: u32 = 1 << 30;

/// The memory that a restore leaves out of the process images.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LazyMemory {
    pub(crate) packs: Vec<[u8; 32]>,
    pub(crate) processes: Vec<LazyProcess>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LazyProcess {
    /// The pid inside the sandbox.
    pub(crate) pid: i32,
    /// The number in the name of its image of pages.
    pub(crate) image: u32,
    pub(crate) areas: Vec<Range<u64>>,
    pub(crate) runs: Vec<Run>,
    /// The content of the runs, by ascending offset.
    pub(crate) slices: Vec<PackSlice>,
}

/// A part of a stored image, and its place in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PackSlice {
    pub(crate) offset: u64,
    pub(crate) len: u32,
    /// An index into [`LazyMemory::packs`].
    pub(crate) pack: u32,
    pub(crate) pack_offset: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) memory: LazyMemory,
    pub(crate) pack_dir: PathBuf,
    /// Lists the processes of the sandbox.
    pub(crate) procs_file: PathBuf,
    /// The time after which the restored processes get their remaining pages unasked.
    pub(crate) fill_after: Option<Duration>,
    /// See [`crate::LazyRestore::max_copied_bytes`].
    pub(crate) max_copied_bytes: u64,
}

/// The message on standard input, once the processes are restored. The server answers `()`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) daemon_pid: i32,
    pub(crate) init_pid: i32,
    pub(crate) processes: Vec<Handover>,
    /// The daemon's descriptors of a [`crate::SlotChannel`]: the socket and the memory.
    pub(crate) slot_fds: Option<[i32; 2]>,
    /// With a key, writes are not tracked, and the server takes fingerprints of placed pages.
    pub(crate) key: Option<FingerprintKey>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// An index into [`LazyMemory::processes`].
    pub(crate) index: usize,
    pub(crate) host_pid: i32,
    /// The daemon's descriptor of the process's userfaultfd.
    pub(crate) fd: i32,
    /// The pages that the daemon has written itself.
    pub(crate) placed: Vec<Range<u64>>,
}

/// A request for a frozen sandbox. Unless it names another, the response is a [`Listing`], which
/// only `List` fills.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Lists the processes that depend on the server.
    List,
    /// Lets go of the processes that had all their pages at the last listing.
    ReleaseComplete,
    /// Replaces [`Job::fill_after`], counted from now. Only the daemon that has started the server
    /// sends this request.
    FillAfter(Duration),
    /// Responds with the `PackPrints` of the pages that were placed since the last such request.
    /// Only the daemon that has given the server its key sends this request.
    TakePrints,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Listing {
    pub(crate) packs: Vec<[u8; 32]>,
    pub(crate) processes: Vec<ListedProcess>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedProcess {
    pub(crate) host_pid: i32,
    /// The pages that it lacks or has got since the last listing, with addresses as offsets.
    pub(crate) pages: Vec<PackSlice>,
    /// If it has all its pages: the areas that the server still holds.
    pub(crate) complete_areas: Option<Vec<Range<u64>>>,
}

impl LazyMemory {
    /// Returns the names of the packs that hold the memory.
    pub fn packs(&self) -> &[[u8; 32]] {
        &self.packs
    }

    /// Returns whether the memory is that of several processes, which may have shared pages.
    pub fn has_several_processes(&self) -> bool {
        self.processes.len() > 1
    }

    /// Returns the host pid of each process, among those of its restored sandbox.
    pub(crate) fn find_pids(&self, host_pids: &[i32]) -> io::Result<Vec<i32>> {
        let all = Vec::from_iter(host_pids.iter().filter_map(|pid| read_process(*pid)));
        let find = |lazy: &LazyProcess| {
            let found = all.iter().find(|process| process.inside_pid == lazy.pid);
            let missing = || io::Error::other(format!("process {} is missing", lazy.pid));
            Ok(found.ok_or_else(missing)?.pid)
        };
        self.processes.iter().map(find).collect()
    }
}

pub(crate) fn send(mut to: impl Write, message: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(message).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&[&len.to_le_bytes()[..], &bytes].concat())
}

pub(crate) fn receive<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut len = [0; 4];
    from.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len);
    if len > MAX_MESSAGE_BYTES {
        return Err(io::Error::other(format!("a message has {len} bytes")));
    }
    let mut bytes = vec![0; len as usize];
    from.read_exact(&mut bytes)?;
    postcard::from_bytes_exact(&bytes).map_err(io::Error::other)
}
