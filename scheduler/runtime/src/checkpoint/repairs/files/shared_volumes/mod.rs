//! The mounted volumes of a whole group, as its processes have them: the present source of each
//! mount, and the files that have lost their names. `save` writes them beside the group's
//! connections, and `restore` brings them back. See `docs/design/92-groups.md`.

mod restore;
mod save;

use super::file_metadata::FileMetadata;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::PathBuf;

pub use restore::PreparedVolumes;
pub(crate) use save::{VolumeUser, find_volumes, save_volumes};

/// The list in the shared directory; absent if no member mounts a volume.
const FILE: &str = "volumes.json";

/// Its paths are relative to the files of the group.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedVolumes {
    /// The mounts of each member.
    mounts: Vec<Vec<SavedMount>>,
    /// A directory comes before the names in it.
    names: Vec<TemporaryName>,
    /// By the inode numbers that they had.
    files: BTreeMap<u64, SavedFile>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedMount {
    source: PathBuf,
    point: PathBuf,
    is_read_only: bool,
}

/// A name that a lost file has only while the members are restored.
#[derive(Debug, Serialize, Deserialize)]
struct TemporaryName {
    path: PathBuf,
    inode: u64,
    /// The path under which it is removed, so that `/proc` shows the same name as before.
    last_path: Option<OsString>,
}

#[derive(Debug, Serialize, Deserialize)]
enum SavedFile {
    Dir(FileMetadata),
    /// The shared directory has its content, under [`name_content`].
    Content(FileMetadata),
    /// It still has this other name.
    SameAs(OsString),
}

fn name_content(inode: u64) -> String {
    format!("lost-{inode}")
}

/// Copies a file without its holes.
fn copy_data(mut from: &File, mut to: &File) -> io::Result<()> {
    use rustix::fs::{SeekFrom, seek};
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => return to.set_len(from.metadata()?.len()),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
}
