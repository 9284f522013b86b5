//! Finds out whether a living process of a member holds a file that has changed.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tidepool_basics::tasks;
use tidepool_proto::api::{ChangeKind, PathChange};
use tidepool_runtime::{HeldFile, Hold};
use tidepool_scheduler_core::diff::printable;

use super::ObservedMember;
use crate::error::{Context, Result};

impl ObservedMember {
    /// Lists the processes besides init.
    pub(crate) async fn list_other_pids(&self) -> Result<Vec<i32>> {
        let processes = self.host.runtime.resources().processes(&self.name).await?;
        let pids = processes.into_iter().map(|process| process.pid);
        Ok(pids.filter(|pid| *pid as u32 != self.init_pid).collect())
    }

    pub(crate) async fn list_held_files(&self) -> Result<Vec<HeldFile>> {
        let pids = self.list_other_pids().await?;
        let runtime = self.host.runtime.clone();
        let name = self.name.clone();
        tasks::spawn_blocking(move || {
            let watched = runtime.list_watched_files(&name);
            let mut held = watched.context("listing the files that processes watch")?;
            for pid in pids {
                let files = tidepool_runtime::open_files(pid);
                held.extend(files.context("listing the files that a process holds")?);
            }
            Ok(held)
        })
        .await?
    }

    /// Returns whether a living process holds a file that changed. Yes if that is not known.
    pub(crate) async fn may_hold(&self, changes: &[PathChange]) -> bool {
        let held = self.list_held_files().await;
        held.map_or(true, |held| {
            held.iter().any(|file| is_touched(file, changes))
        })
    }
}

/// Returns whether a held file itself changed, or a directory above it came or went.
pub(crate) fn is_touched(held: &HeldFile, changes: &[PathChange]) -> bool {
    if held.has_other_name {
        // A restore needs the other name too, and any changed path may be that name.
        return !changes.is_empty();
    }
    let stands_there = matches!(held.hold, Hold::WorkingDirectory | Hold::Root);
    if held.deleted && !stands_there && changes.iter().any(|c| c.change == ChangeKind::Removed) {
        // A removed path may be the name that the file had when its process was dumped.
        return true;
    }
    // Escaped as the paths of changes are.
    let held_path = PathBuf::from(printable(held.path.as_os_str().as_bytes()));
    // A directory's metadata changes with its contents. That does not affect a process that only
    // uses it as its working directory or root.
    changes.iter().any(|c| {
        let path = Path::new("/").join(c.path.trim_start_matches('/'));
        if path == held_path {
            held.deleted || !stands_there || c.change != ChangeKind::Metadata
        } else {
            let came_or_went = matches!(c.change, ChangeKind::Added | ChangeKind::Removed);
            came_or_went && held_path.starts_with(&path)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(path: &str, hold: Hold) -> HeldFile {
        HeldFile {
            path: path.into(),
            deleted: false,
            has_other_name: false,
            hold,
        }
    }

    fn change(path: &str, change: ChangeKind) -> PathChange {
        PathChange {
            path: path.into(),
            change,
            bytes_before: 0,
            bytes_after: 0,
        }
    }

    #[test]
    fn held_file_is_touched_by_its_own_change_and_by_its_directory_coming_or_going() {
        let file = held("/srv/log/a", Hold::Program);
        assert!(is_touched(
            &file,
            &[change("srv/log/a", ChangeKind::Modified)]
        ));
        assert!(is_touched(&file, &[change("/srv", ChangeKind::Removed)]));
        assert!(is_touched(&file, &[change("srv/log", ChangeKind::Added)]));
        assert!(!is_touched(
            &file,
            &[change("srv/log", ChangeKind::Metadata)]
        ));
        assert!(!is_touched(
            &file,
            &[
                change("srv/lo", ChangeKind::Added),
                change("srv/log/b", ChangeKind::Modified)
            ]
        ));
        let cwd = held("/srv", Hold::WorkingDirectory);
        assert!(!is_touched(&cwd, &[change("srv", ChangeKind::Metadata)]));
        assert!(is_touched(&cwd, &[change("srv", ChangeKind::Removed)]));
        // The directory was renamed, and the process went with it.
        assert!(is_touched(&cwd, &[change("srv", ChangeKind::Added)]));
        let gone = HeldFile {
            deleted: true,
            ..held("/srv", Hold::WorkingDirectory)
        };
        assert!(is_touched(&gone, &[change("srv", ChangeKind::Metadata)]));
        let linked = HeldFile {
            has_other_name: true,
            ..held("/srv/one", Hold::Program)
        };
        assert!(is_touched(
            &linked,
            &[change("etc/two", ChangeKind::Removed)]
        ));
        let without_name = HeldFile {
            deleted: true,
            ..held("/srv/one", Hold::Program)
        };
        assert!(is_touched(
            &without_name,
            &[change("etc/two", ChangeKind::Removed)]
        ));
        assert!(!is_touched(
            &without_name,
            &[change("etc/two", ChangeKind::Added)]
        ));
        let odd = held("/srv/a\\b", Hold::Program);
        assert!(is_touched(
            &odd,
            &[change(r"srv/a\\b", ChangeKind::Modified)]
        ));
    }
}
