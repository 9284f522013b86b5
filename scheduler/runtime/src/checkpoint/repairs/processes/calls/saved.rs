//! The interrupted calls of a dump. CRIU's images have their registers, but not their ends.

use crate::error::Result;
use crate::files::read_json;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// The file beside the images; absent if no thread is in such a call.
const FILE: &str = "calls.json";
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

pub(crate) fn save(calls: &[SavedCall], images: &Path) -> io::Result<()> {
    if calls.is_empty() {
        return Ok(());
    }
    fs::write(images.join(FILE), serde_json::to_vec(calls)?)
}

pub(crate) fn load(images: &Path) -> Result<Vec<SavedCall>> {
    let path = images.join(FILE);
    if !path.exists() {
        return Ok(Vec::new());
    }
    read_json(&path, MAX_FILE_BYTES)
}
