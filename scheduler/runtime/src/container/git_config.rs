//! Lets git trust its index after a restore, which gives files new inode numbers and change times:
//! see `docs/design/49-file-identity.md`. `Runtime` calls this for a new sandbox.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

const SETTINGS: &str = "
# Restores of this sandbox change inode numbers and change times.
[core]
\tcheckStat = minimal
";

/// Adds the setting to the system's configuration of git, which every other one overrides.
pub(crate) fn write_git_config(root: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::NONBLOCK;
    let flags = flags | OFlags::NOCTTY | OFlags::CLOEXEC;
    // A link in the image must not lead to a file of the host.
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let mode = Mode::from_raw_mode(0o644);
    let opened = rustix::fs::openat2(File::open(root)?, "etc/gitconfig", flags, mode, resolve);
    // The image may have a dangling link, a directory or a fifo there.
    match opened.map(File::from) {
        Ok(mut file) if file.metadata()?.is_file() => file.write_all(SETTINGS.as_bytes()),
        _ => Ok(()),
    }
}
