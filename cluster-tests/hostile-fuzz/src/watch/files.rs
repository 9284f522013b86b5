//! Files of the host that no sandbox may change. `HostWatch` checks them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

/// The entries of the watched directories at the start of the run.
pub(super) struct FilesBefore {
    dirs: Vec<PathBuf>,
    files: BTreeMap<PathBuf, String>,
}

impl FilesBefore {
    pub(super) fn read(dirs: Vec<PathBuf>) -> Self {
        let files = read_dirs(&dirs);
        Self { dirs, files }
    }

    pub(super) fn find_changes(&self) -> Vec<String> {
        let now = read_dirs(&self.dirs);
        let all: BTreeSet<&PathBuf> = now.keys().chain(self.files.keys()).collect();
        let changed = all
            .into_iter()
            .filter(|path| now.get(*path) != self.files.get(*path));
        changed
            .map(|path| {
                let [before, after] = [&self.files, &now].map(|files| files.get(path));
                let path = path.display();
                format!("a file of the host changed: {path}: {before:?}, now {after:?}")
            })
            .collect()
    }
}

/// Describes these directories and their direct entries. It reads no content, because a write
/// moves the change time.
fn read_dirs(dirs: &[PathBuf]) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for dir in dirs {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()).chain([dir.clone()]) {
            found.insert(path.clone(), describe(&path));
        }
    }
    found
}

fn describe(path: &Path) -> String {
    match fs::symlink_metadata(path) {
        Ok(m) => format!(
            "mode {:o}, owner {}:{}, {} bytes, changed {}.{:09}",
            m.mode(),
            m.uid(),
            m.gid(),
            m.len(),
            m.ctime(),
            m.ctime_nsec()
        ),
        Err(e) => e.to_string(),
    }
}

/// Finds the setuid and setgid programs that any user can reach. It searches only the root file
/// system and `/dev/shm`.
pub(super) fn find_setuid_programs() -> Result<BTreeSet<PathBuf>> {
    let closed = ["(", "-type", "d", "!", "-perm", "-o=x", "-prune", ")"];
    let setuid = ["-type", "f", "-perm", "/6000", "-print"];
    let mut find = Command::new("find");
    find.args(["/", "/dev/shm", "-xdev"]);
    // Directories may vanish meanwhile, so the exit status says nothing.
    let output = find.args(closed).arg("-o").args(setuid).output();
    let output = output.context("cannot run find")?;
    let paths = String::from_utf8_lossy(&output.stdout);
    Ok(paths.lines().map(PathBuf::from).collect())
}
