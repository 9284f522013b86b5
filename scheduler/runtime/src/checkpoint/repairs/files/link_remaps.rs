//! Open files whose name was removed while another name of the same file remains.
//!
//! CRIU dumps such a file under a temporary name, `link_remap.N`, which it then removes, though a
//! restore needs it. The host keeps these files, and a list beside the images lets a
//! restore create the names again: see `docs/design/42-link-remaps.md`.
//!
//! `dump` keeps the files and writes the list; `restore` creates the names.

use crate::config::Layers;
use crate::error::{Context, Result, SandboxError};
use crate::files::{read_json, write_atomically};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The list of remaps beside the images; absent if the dump kept no file.
const FILE: &str = "link-remaps.json";
const MAX_FILE_BYTES: u64 = 1 << 20;
const PREFIX: &str = "link_remap.";

/// A temporary name of CRIU and a lasting name of the same file, both relative to the root.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Remap {
    temporary: PathBuf,
    same_as: PathBuf,
}

/// Hard-links every temporary name into [`kept_dir`]. Call it before CRIU removes them.
pub(crate) fn keep(layers: &Layers, images: &Path) -> Result<()> {
    let kept = kept_dir(layers);
    let link_all = || -> io::Result<()> {
        if kept.exists() {
            fs::remove_dir_all(&kept)?;
        }
        // The images name every open file, temporary names included.
        let files = fs::read(images.join("files.img"))?;
        if !files.windows(PREFIX.len()).any(|w| w == PREFIX.as_bytes()) {
            return Ok(());
        }
        let mut names = Vec::new();
        collect_files(&layers.upper, &mut names)?;
        for path in names {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if name.starts_with(PREFIX.as_bytes()) && path.symlink_metadata()?.is_file() {
                let link = kept.join(path.strip_prefix(&layers.upper).map_err(io::Error::other)?);
                fs::create_dir_all(link.parent().unwrap_or(&kept))?;
                fs::hard_link(&path, link)?;
            }
        }
        Ok(())
    };
    link_all().map_err(|e| SandboxError::Dump {
        reason: format!("cannot keep the open files that have lost their name: {e}"),
        log: String::new(),
    })
}

/// Saves the names that [`keep`] kept. The upper layer must still be as it was dumped.
pub(crate) fn save(layers: &Layers, images: &Path) -> Result<()> {
    let kept = kept_dir(layers);
    if !kept.exists() {
        return Ok(());
    }
    let remaps = find_remaps(&kept, &layers.upper)?;
    let json = serde_json::to_vec(&remaps).context(|| "cannot encode the link remaps".into())?;
    write_atomically(&images.join(FILE), &json)?;
    fs::remove_dir_all(&kept).context(|| format!("cannot remove {}", kept.display()))
}

/// Finds a lasting name for each kept file.
fn find_remaps(kept: &Path, upper: &Path) -> Result<Vec<Remap>> {
    let cannot_read = || format!("cannot read {}", upper.display());
    let (mut temporaries, mut names, mut remaps) = (Vec::new(), Vec::new(), Vec::new());
    collect_files(kept, &mut temporaries).context(cannot_read)?;
    collect_files(upper, &mut names).context(cannot_read)?;
    let inode = |p: &Path| fs::symlink_metadata(p).map(|m| m.ino());
    for temporary in temporaries {
        let wanted = inode(&temporary).context(cannot_read)?;
        let path = temporary
            .strip_prefix(kept)
            .unwrap_or(&temporary)
            .to_owned();
        // CRIU has removed its own names by now, so this one is a user's file.
        if inode(&upper.join(&path)).is_ok_and(|i| i == wanted) {
            continue;
        }
        let same = names.iter().find(|n| inode(n).is_ok_and(|i| i == wanted));
        let Some(same) = same else {
            return Err(SandboxError::Dump {
                reason: format!(
                    "an open file lost its last name during the dump: /{}",
                    path.display()
                ),
                log: String::new(),
            });
        };
        remaps.push(Remap {
            temporary: path,
            same_as: same.strip_prefix(upper).unwrap_or(same).to_owned(),
        });
    }
    Ok(remaps)
}

/// Creates the temporary names in a sandbox's mounted root. CRIU removes them.
pub(crate) fn restore(root: &Path, images: &Path) -> Result<()> {
    let root = open_root(root)?;
    load(images)?.iter().try_for_each(|r| r.link(root.as_fd()))
}

/// Finds users' files in the mounted root that have one of the temporary names.
pub(crate) fn find_conflicts(root: &Path, images: &Path) -> Result<Vec<PathBuf>> {
    let root_fd = open_root(root)?;
    let mut conflicts = Vec::new();
    for remap in load(images)? {
        // Refuses a path that leads outside.
        open_parent(root_fd.as_fd(), &remap.temporary)?;
        let path = root.join(&remap.temporary);
        if path.symlink_metadata().is_ok() {
            conflicts.push(path);
        }
    }
    Ok(conflicts)
}

fn load(images: &Path) -> Result<Vec<Remap>> {
    let path = images.join(FILE);
    match path.exists() {
        true => read_json(&path, MAX_FILE_BYTES),
        false => Ok(Vec::new()),
    }
}

fn open_root(root: &Path) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    rustix::fs::open(root, flags, Mode::empty()).context(|| "cannot open the sandbox's root".into())
}

impl Remap {
    /// Links the temporary name. The list is not trusted: the name must start with `PREFIX`, and
    /// both paths must stay below the root.
    fn link(&self, root: BorrowedFd<'_>) -> Result<()> {
        let name = self.temporary.file_name().and_then(|n| n.to_str());
        let Some(name) = name.filter(|n| n.starts_with(PREFIX)) else {
            return Err(SandboxError::Invalid(format!(
                "the checkpoint asks for the name {}, which does not start with {PREFIX}",
                self.temporary.display()
            )));
        };
        rustix::fs::linkat(
            open_parent(root, &self.same_as)?,
            self.same_as.file_name().unwrap_or_default(),
            open_parent(root, &self.temporary)?,
            name,
            AtFlags::empty(),
        )
        .context(|| {
            format!(
                "cannot link /{} to /{}",
                self.temporary.display(),
                self.same_as.display()
            )
        })
    }
}

fn open_parent(root: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd> {
    let dir = path
        .parent()
        .filter(|d| !d.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    rustix::fs::openat2(root, dir, flags, Mode::empty(), resolve)
        .context(|| format!("cannot open the directory of /{}", path.display()))
}

fn kept_dir(layers: &Layers) -> PathBuf {
    layers.work.join("link-remaps")
}

fn collect_files(dir: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect_files(&entry.path(), found)?;
        } else {
            found.push(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_name_is_saved_and_restored_but_a_users_file_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |p: &str| dir.path().join(p);
        let layers = Layers {
            lower: vec![at("l")],
            contents: Vec::new(),
            upper: at("upper"),
            work: at("work"),
            merged: at("merged"),
        };
        for d in ["upper/d", "work", "images", "root/d"] {
            fs::create_dir_all(at(d)).expect("made");
        }
        fs::write(at("upper/d/other"), "text").expect("made");
        fs::hard_link(at("upper/d/other"), at("upper/d/link_remap.3")).expect("linked");
        fs::write(at("upper/d/link_remap.5"), "a user's own").expect("made");
        fs::write(at("images/files.img"), b"\x08\x01d/link_remap.3").expect("made");
        for _ in 0..2 {
            keep(&layers, &at("images")).expect("kept");
        }
        fs::remove_file(at("upper/d/link_remap.3")).expect("as CRIU does");
        save(&layers, &at("images")).expect("saved");
        assert!(!at("work/link-remaps").exists());
        let list = fs::read(at("images").join(FILE)).expect("a list");
        let list: Vec<Remap> = serde_json::from_slice(&list).expect("json");
        assert_eq!(list.len(), 1, "a user's own file is no temporary name");
        fs::write(at("root/d/other"), "text").expect("made");
        restore(&at("root"), &at("images")).expect("restored");
        let inode = |p: &str| fs::metadata(at(p)).expect("there").ino();
        assert_eq!(inode("root/d/other"), inode("root/d/link_remap.3"));
    }

    #[test]
    fn remap_with_another_name_or_outside_the_root_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |p: &str| dir.path().join(p);
        fs::create_dir_all(at("root/d")).expect("made");
        fs::create_dir_all(at("images")).expect("made");
        fs::write(at("root/d/other"), "text").expect("made");
        fs::write(at("log"), "text").expect("made");
        let bad = [
            ("../link_remap.1", "d/other"),
            ("d/passwd", "d/other"),
            ("link_remap.1", "../log"),
        ];
        for (temporary, same_as) in bad {
            let list = vec![Remap {
                temporary: temporary.into(),
                same_as: same_as.into(),
            }];
            fs::write(
                at("images").join(FILE),
                serde_json::to_vec(&list).expect("json"),
            )
            .expect("written");
            assert!(restore(&at("root"), &at("images")).is_err(), "{temporary}");
        }
    }
}
