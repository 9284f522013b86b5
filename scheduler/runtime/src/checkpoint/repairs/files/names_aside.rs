//! Temporarily renames users' files that have a name which CRIU needs, for `dump` and `restore`.
//!
//! CRIU gives a file that lost its name the name `link_remap.N`, during a dump and during a
//! restore. It fails if a user's file has that name. So the user's file gets another one meanwhile.
//! A note on disk brings the names back if the daemon dies: they are moved back before the sandbox
//! runs.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::command::run;
use crate::error::{Context, Result, SandboxError};
use crate::files::{read_json, write_atomically};
use crate::processes::open_files;

/// The list of moved names in the sandbox's bundle. It exists only while names are moved.
const NOTE: &str = "names-aside.json";
const MAX_NOTE_BYTES: u64 = 16 << 20;
const RENAME_TIME: Duration = Duration::from_secs(10);

/// The original path (`own`) and the temporary path (`aside`) of a file, as the host sees them.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MovedName {
    own: PathBuf,
    aside: PathBuf,
}

/// Finds the user's files that are in the way of CRIU's link to the deleted file `lost`.
///
/// The answer is empty if a process holds such a file: the images would name the file as it is
/// called during the dump.
pub(crate) fn find_conflicts(lost: &Path, root: &Path, pids: &[i32]) -> Result<Vec<PathBuf>> {
    let lost = root.join(lost.strip_prefix("/").unwrap_or(lost));
    // CRIU goes up until it finds a directory that still exists.
    let Some(dir) = lost.ancestors().skip(1).find(|dir| dir.is_dir()) else {
        return Ok(Vec::new());
    };
    let cannot_read = || format!("cannot read {}", dir.display());
    let mut conflicts = Vec::new();
    for entry in fs::read_dir(dir).context(cannot_read)? {
        let path = entry.context(cannot_read)?.path();
        let name = path.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b"link_remap.") {
            conflicts.push(path);
        }
    }
    if conflicts.iter().any(|path| is_held(path, root, pids)) {
        conflicts.clear();
    }
    Ok(conflicts)
}

fn is_held(path: &Path, root: &Path, pids: &[i32]) -> bool {
    let Ok(inside) = path.strip_prefix(root) else {
        return true;
    };
    let inside = Path::new("/").join(inside);
    let held = pids.iter().filter_map(|pid| open_files(*pid).ok());
    held.flatten().any(|file| file.path == inside)
}

/// Gives files other names until [`move_names_back`].
pub(crate) async fn move_names_aside(bundle: &Path, files: Vec<PathBuf>) -> Result<()> {
    let renames = files.into_iter().map(|own| {
        let mut name = OsString::from(".tidepool-");
        name.push(own.file_name().unwrap_or_default());
        let aside = own.with_file_name(name);
        (own, aside)
    });
    move_names(bundle, renames.collect()).await
}

/// Moves each first path to the second until [`move_names_back`].
pub(crate) async fn move_names(bundle: &Path, renames: Vec<(PathBuf, PathBuf)>) -> Result<()> {
    if renames.is_empty() {
        return Ok(());
    }
    let mut moved = read_note(bundle)?;
    let before = moved.len();
    for (own, aside) in renames {
        moved.push(MovedName { own, aside });
    }
    let json = serde_json::to_vec(&moved).context(|| "cannot encode moved names".into())?;
    write_atomically(&bundle.join(NOTE), &json)?;
    for name in &moved[before..] {
        rename(&name.own, &name.aside).await?;
    }
    Ok(())
}

/// Gives moved files their own names back. Fine if there are none.
pub(crate) async fn move_names_back(bundle: &Path) -> Result<()> {
    let moved = read_note(bundle)?;
    if moved.is_empty() {
        return Ok(());
    }
    for name in &moved {
        if name.aside.symlink_metadata().is_ok() {
            rename(&name.aside, &name.own).await?;
        }
    }
    let note = bundle.join(NOTE);
    fs::remove_file(&note).context(|| format!("cannot remove {}", note.display()))
}

fn read_note(bundle: &Path) -> Result<Vec<MovedName>> {
    let note = bundle.join(NOTE);
    match note.exists() {
        true => read_json(&note, MAX_NOTE_BYTES),
        false => Ok(Vec::new()),
    }
}

/// Runs `mv`, so that the inspector sees the rename. It ignores changes made by this process.
async fn rename(from: &Path, to: &Path) -> Result<()> {
    let mut command = Command::new("mv");
    command.args(["-T", "--no-clobber", "--"]).arg(from).arg(to);
    let what = format!("renaming {} to {}", from.display(), to.display());
    let output = run(&what, &mut command, RENAME_TIME).await?;
    // `--no-clobber` succeeds without renaming if the name is taken.
    if output.status.success() && from.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(SandboxError::Command {
        what,
        status: output.status.to_string(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETED: &str = "/tmp/gone/one";

    #[tokio::test]
    async fn conflicting_names_are_moved_aside_and_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let (bundle, root) = (dir.path().join("bundle"), dir.path().join("root"));
        let mine = root.join("tmp/link_remap.5");
        fs::create_dir_all(root.join("tmp")).expect("made");
        fs::create_dir(&bundle).expect("made");
        fs::write(&mine, "mine").expect("made");
        let conflicts = find_conflicts(Path::new(DELETED), &root, &[]).expect("read");
        assert_eq!(conflicts, std::slice::from_ref(&mine));
        move_names_aside(&bundle, conflicts).await.expect("moved");
        assert!(!mine.exists());
        assert!(
            find_conflicts(Path::new(DELETED), &root, &[])
                .expect("read")
                .is_empty()
        );
        move_names_back(&bundle).await.expect("moved back");
        assert_eq!(fs::read_to_string(&mine).expect("there"), "mine");
        assert!(!bundle.join(NOTE).exists());
        move_names_back(&bundle).await.expect("nothing to do");
    }

    #[tokio::test]
    async fn name_that_is_taken_meanwhile_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("a directory");
        let mine = dir.path().join("link_remap.5");
        fs::write(&mine, "mine").expect("made");
        let files = vec![mine.clone()];
        move_names_aside(dir.path(), files).await.expect("moved");
        fs::write(&mine, "another").expect("made");
        assert!(move_names_back(dir.path()).await.is_err());
        assert_eq!(fs::read_to_string(&mine).expect("there"), "another");
    }
}
