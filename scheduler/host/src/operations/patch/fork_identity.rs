//! Recognises the edits that give a fork its own name and machine id. They follow the fork's first
//! checkpoint, but are not its user's work, so a patch leaves them out.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::git_format::Version;

const MACHINE_ID_DIGITS: usize = 32;

pub(super) struct ForkIdentity {
    pub(super) hostname: String,
    /// The absolute path of the patch's directory in the checkpoints.
    pub(super) dir: PathBuf,
    /// The root directories of the fork's containers in the checkpoints.
    pub(super) roots: Vec<PathBuf>,
}

impl ForkIdentity {
    /// Returns whether the start of the fork explains the whole change of a file.
    pub(super) fn explains_change(&self, path: &[u8], old: &Version, new: &Version) -> bool {
        let path = self.dir.join(OsStr::from_bytes(path));
        let inside = (self.roots.iter()).find_map(|root| path.strip_prefix(root).ok());
        let name = self.hostname.as_bytes();
        let line = new.bytes.strip_suffix(b"\n").unwrap_or_default();
        match inside.and_then(Path::to_str) {
            _ if old.mode != new.mode => false,
            Some("etc/hostname") => line == name,
            Some("etc/machine-id") => {
                line.len() == MACHINE_ID_DIGITS && line.iter().all(u8::is_ascii_hexdigit)
            }
            Some("etc/hosts") => line
                .strip_prefix(&old.bytes[..])
                .is_some_and(|added| added.trim_ascii_start() == [b"127.0.0.1\t", name].concat()),
            _ => false,
        }
    }
}
