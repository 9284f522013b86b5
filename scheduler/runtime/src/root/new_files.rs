//! The files with which a new sandbox hides restores from its programs: see
//! `docs/design/49-file-identity.md`. `Containers` calls this.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

const GIT_CONFIG: &str = "etc/gitconfig";
const GIT_HEADING: &str = "\n# Restores of this sandbox give files new change times.\n[core]\n";
const GIT_SETTING: &str = "\ttrustctime = false \n";
/// With this setting of release 38169c27, git misses a file that another of its size replaces.
const RELEASED_GIT_SETTING: &str = "\tcheckStat = minimal\n";
const MAX_READ_BYTES: u64 = 1 << 20;

/// Replaces the setting that a release has given git. A user's own lacks our heading, and stays.
///
/// Such a sandbox still needs one: the checkpoints of that release have no change times.
pub fn update_git_config(root: &Path) -> io::Result<()> {
    let [released, present] =
        [RELEASED_GIT_SETTING, GIT_SETTING].map(|setting| [GIT_HEADING, setting].concat());
    replace_inside(root, GIT_CONFIG, &released, &present)
}

/// Reads the start of a file of a sandbox. A missing file counts as empty.
pub(crate) fn read_inside(root: &Path, path: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(file) = open_inside(root, path, OFlags::RDONLY)? {
        file.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Returns whether a sandbox has a regular file at a path.
pub(crate) fn has_file_inside(root: &Path, path: &str) -> bool {
    matches!(open_inside(root, path, OFlags::RDONLY), Ok(Some(_)))
}

/// Overwrites each `old` in a file of a sandbox with `new`. Both have one length, since CRIU
/// refuses an open file whose size has changed.
pub(super) fn replace_inside(root: &Path, path: &str, old: &str, new: &str) -> io::Result<()> {
    assert_eq!(old.len(), new.len());
    for (at, part) in read_inside(root, path)?.windows(old.len()).enumerate() {
        if part == old.as_bytes() {
            let file = open_inside(root, path, OFlags::WRONLY)?;
            let file = file.ok_or_else(|| io::Error::other("it cannot be opened for writing"))?;
            file.write_all_at(new.as_bytes(), at as u64)?;
        }
    }
    Ok(())
}

/// Appends text to a file of a sandbox, which is made if it is missing.
pub(super) fn append_inside(root: &Path, path: &str, text: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE;
    let Some(mut file) = open_inside(root, path, flags)? else {
        return Ok(());
    };
    // The daemon's umask must not hide a new file from the sandbox's users.
    if file.metadata()?.len() == 0 {
        file.set_permissions(Permissions::from_mode(0o644))?;
    }
    file.write_all(text.as_bytes())
}

/// Opens a regular file. The image may have a dangling link, a directory or a fifo there instead.
fn open_inside(root: &Path, path: &str, flags: OFlags) -> io::Result<Option<File>> {
    let flags = flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    // A link in the image must not lead to a file of the host.
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let opened = rustix::fs::openat2(File::open(root)?, path, flags, Mode::empty(), resolve);
    match opened.map(File::from) {
        Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
        _ => Ok(None),
    }
}
