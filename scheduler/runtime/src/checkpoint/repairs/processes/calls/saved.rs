//! The interrupted calls of a dump. CRIU's images have their registers, but not their ends.

use crate::error::Result;
use crate::files::read_json;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// The file beside the images; absent if no thread is in such a call.
const FILE: &str = "calls.json";
/// The file with [`StoppedCalls::next_wake`]. Dumps before release 0.8 lack it.
const WAKE_FILE: &str = "wake.json";
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SavedCall {
    /// The pid in the sandbox. With the stack pointer it names the thread.
    pub(super) pid: i32,
    pub(super) sp: u64,
    pub(super) number: i64,
    /// The end of its wait on the sandbox's monotonic clock.
    pub(super) deadline: Option<Duration>,
}

/// The state of all threads besides those of init. The default knows nothing.
#[derive(Default)]
pub(crate) struct StoppedCalls {
    pub(super) calls: Vec<SavedCall>,
    /// The time until the first thread runs by itself.
    pub(super) next_wake: Duration,
}

impl StoppedCalls {
    /// Describes a sandbox in which no thread will run by itself.
    pub(crate) fn of_rest() -> Self {
        Self {
            calls: Vec::new(),
            next_wake: Duration::MAX,
        }
    }
}

pub(crate) fn save(stopped: &StoppedCalls, images: &Path) -> io::Result<()> {
    fs::write(
        images.join(WAKE_FILE),
        serde_json::to_vec(&stopped.next_wake)?,
    )?;
    if stopped.calls.is_empty() {
        return Ok(());
    }
    fs::write(images.join(FILE), serde_json::to_vec(&stopped.calls)?)
}

/// Keeps the time until the next wake of restored processes for [`read_next_wake`].
pub(crate) fn note_next_wake(images: &Path, bundle: &Path) {
    // Without the file, the processes count as busy.
    let _ = fs::copy(images.join(WAKE_FILE), bundle.join(WAKE_FILE));
}

pub(crate) fn read_next_wake(bundle: &Path) -> Duration {
    read_json(&bundle.join(WAKE_FILE), MAX_FILE_BYTES).unwrap_or_default()
}

pub(crate) fn load(images: &Path) -> Result<Vec<SavedCall>> {
    let path = images.join(FILE);
    if !path.exists() {
        return Ok(Vec::new());
    }
    read_json(&path, MAX_FILE_BYTES)
}
