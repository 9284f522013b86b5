//! The files with which a new sandbox hides restores from its programs: see
//! `docs/design/49-file-identity.md`. `Runtime` calls this.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const GIT_SETTINGS: &str = "
# Restores of this sandbox give files new change times.
[core]
\tcheckStat = minimal
";

/// Adds the setting to the system's configuration of git, which every other one overrides.
pub(crate) fn write_git_config(root: &Path) -> io::Result<()> {
    append_inside(root, "etc/gitconfig", GIT_SETTINGS)
}

/// Appends text to a file of a sandbox, which is made if it is missing.
pub(super) fn append_inside(root: &Path, path: &str, text: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::NONBLOCK;
    let flags = flags | OFlags::NOCTTY | OFlags::CLOEXEC;
    // A link in the image must not lead to a file of the host.
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let mode = Mode::from_raw_mode(0o644);
    let opened = rustix::fs::openat2(File::open(root)?, path, flags, mode, resolve);
    // The image may have a dangling link, a directory or a fifo there.
    match opened.map(File::from) {
        Ok(mut file) if file.metadata()?.is_file() => {
            // The daemon's umask must not hide a new file from the sandbox's users.
            if file.metadata()?.len() == 0 {
                file.set_permissions(Permissions::from_mode(0o644))?;
            }
            file.write_all(text.as_bytes())
        }
        _ => Ok(()),
    }
}
