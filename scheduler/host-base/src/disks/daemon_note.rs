//! A line in a sandbox's directory that tells the next daemon what this daemon's end has cut. It
//! needs no sync, since an instance does not outlive its machine.

use std::fs::File;
use std::io::read_to_string;
use std::os::unix::fs::FileExt;

use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, Result};

pub(crate) struct DaemonNote(File);

impl DaemonNote {
    /// Also returns the line of the earlier daemon, which is empty for a new instance.
    pub(crate) fn open(dir: &SandboxDir, name: &str) -> Result<(Self, String)> {
        let (path, mut options) = (dir.0.join(name), File::options());
        options.read(true).write(true).create(true).truncate(false);
        let opening = format!("opening {}", path.display());
        let file = options.open(&path).context(&opening)?;
        let text = read_to_string(&file).context(&opening)?;
        Ok((Self(file), text.lines().next().unwrap_or_default().into()))
    }

    /// Replaces the line with one write, and leaves the rest of a longer line behind it.
    pub(crate) fn write(&self, line: &str) {
        if let Err(error) = self.0.write_all_at(format!("{line}\n").as_bytes(), 0) {
            tracing::warn!(%error, "cannot note open connections for the next daemon");
        }
    }
}
