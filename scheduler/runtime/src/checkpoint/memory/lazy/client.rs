//! The daemon's view of a running page server, which an earlier daemon may have started.

use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::sandbox::{open_path, own_link};
use crate::checkpoint::memory::layout::{ListedPages, StoredRun};
use crate::checkpoint::memory::sandbox::ServedPages;
use crate::error::{Context, Result, SandboxError};
use crate::fingerprints::PackPrints;
use crate::page_server::job::{self, FAILURE_FILE, Listing, NEEDED_FILE, Request};
use crate::processes::read_process;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const HOLD_POLL: Duration = Duration::from_millis(2);

/// Whether a sandbox depends on a page server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PageServerState {
    /// Its processes have all their memory.
    Unneeded,
    /// The server runs. The file has the names of its packs, one after the other.
    Serving(PathBuf),
    /// The processes may have lost memory, for this reason. The sandbox has to end.
    Failed(String),
}

pub(crate) fn read_state(bundle: &Path) -> Result<PageServerState> {
    let dir = bundle.join(job::DIR);
    let needed = dir.join(NEEDED_FILE);
    let cannot_read = || format!("cannot read {}", needed.display());
    let state = match File::open(&needed) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => PageServerState::Unneeded,
        file => match flock(
            file.context(cannot_read)?,
            FlockOperation::NonBlockingLockShared,
        ) {
            Err(Errno::WOULDBLOCK) => PageServerState::Serving(needed.clone()),
            // A server that is done removes the file before it ends.
            Ok(()) if !needed.exists() => PageServerState::Unneeded,
            Ok(()) => PageServerState::Failed("its page server and the guard were killed".into()),
            Err(e) => return Err(e).context(cannot_read),
        },
    };
    // Last: a server that has failed removes the other file after the sandbox's end.
    Ok(fs::read_to_string(dir.join(FAILURE_FILE)).map_or(state, PageServerState::Failed))
}

/// Waits until the page server traces no process of a frozen sandbox, at most as long as for CRIU.
pub(crate) fn wait_for_held_processes(target: &CriuTarget) {
    let Ok(job) = File::open(target.bundle.join(job::DIR).join(job::JOB_FILE)) else {
        return;
    };
    let until = Instant::now() + target.record.criu_timeout;
    while flock(&job, FlockOperation::NonBlockingLockExclusive).is_err()
        && matches!(read_state(&target.bundle), Ok(PageServerState::Serving(_)))
        && Instant::now() < until
    {
        std::thread::sleep(HOLD_POLL);
    }
}

/// The memory of a frozen sandbox that its page server knows.
pub(crate) struct ServedMemory {
    pub(crate) listed: ListedPages,
    /// The host pids of the processes that have all their pages, each with the server's areas.
    complete: Vec<(i32, Vec<Range<u64>>)>,
}

impl ServedMemory {
    /// Call it before each run of CRIU: pages may arrive afterwards, but none can leave.
    pub(crate) fn list(target: &CriuTarget) -> Result<Self> {
        let Listing { packs, processes } = ask_server(target, Request::List)?;
        let convert = |slice| StoredRun::of_slice(slice, &packs);
        let (mut listed, mut complete) = (ListedPages::new(), Vec::new());
        for process in &processes {
            let ended = || SandboxError::NotRunning(target.record.name.to_string());
            let pid = read_process(process.host_pid).ok_or_else(ended)?.inside_pid;
            listed.insert(pid, process.pages.iter().map(convert).collect());
            complete.extend(
                process
                    .complete_areas
                    .clone()
                    .map(|areas| (process.host_pid, areas)),
            );
        }
        Ok(Self { listed, complete })
    }

    /// Call it after CRIU, so that the pages which came meanwhile have fingerprints too.
    pub(crate) fn take_pages(&self, target: &CriuTarget) -> Result<ServedPages<'_>> {
        let mut prints = PackPrints::default();
        if target.memory.has_printing_server(&target.record.name) {
            prints = ask_server(target, Request::TakePrints)?;
        }
        let listed = &self.listed;
        Ok(ServedPages { listed, prints })
    }

    /// Takes the processes that have all their pages from the server, and lets their trackers go
    /// on. Call it after a dump, in the same freeze.
    pub(crate) fn release_complete(&self, target: &CriuTarget) -> Result<()> {
        if !self.complete.is_empty() {
            ask_server::<Listing>(target, Request::ReleaseComplete)?;
        }
        for (host_pid, areas) in &self.complete {
            target
                .memory
                .track_areas(&target.record.name, *host_pid, areas);
        }
        Ok(())
    }
}

/// Lets the processes of a frozen sandbox get their remaining pages after `time`.
pub(crate) fn fill_after(target: &CriuTarget, time: Duration) -> Result<()> {
    ask_server::<Listing>(target, Request::FillAfter(time)).map(drop)
}

/// Sends a request to the server of a frozen sandbox. Without a server, the response is empty.
fn ask_server<T: Default + DeserializeOwned>(target: &CriuTarget, request: Request) -> Result<T> {
    let (bundle, time) = (&target.bundle, target.record.criu_timeout);
    let ask = || -> io::Result<T> {
        // The address of a socket is too short for the bundle's path.
        let dir = open_path(bundle.join(job::DIR))?;
        let server = UnixStream::connect(own_link(&dir).join(job::SOCKET_FILE))?;
        server.set_read_timeout(Some(time))?;
        job::send(&server, &request)?;
        job::receive(&server)
    };
    let asked = match read_state(bundle)? {
        PageServerState::Serving(_) => ask(),
        _ => Ok(T::default()),
    };
    match (read_state(bundle)?, asked) {
        (PageServerState::Failed(reason), _) => Err(SandboxError::MemoryLost(reason)),
        (PageServerState::Unneeded, _) => Ok(T::default()),
        (PageServerState::Serving(_), asked) => {
            asked.context(|| "the page server does not respond; it may wait for the store".into())
        }
    }
}
