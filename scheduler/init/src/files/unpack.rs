//! Unpacks a tar onto a directory that may have files already.
//!
//! It follows the links to directories that the sandbox has, as `cp -r` does. The archive's own
//! links are made last, so no entry is written through one of them.

use super::errors::name_entry;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Entry};

/// An entry that waits for the end of the archive.
struct Deferred<'a, R: Read> {
    entry: Entry<'a, R>,
    name: PathBuf,
    /// Its place, without links to directories.
    path: PathBuf,
}

pub(super) fn unpack_tree(root: &Path, input: impl Read) -> io::Result<()> {
    fs::create_dir_all(root)?;
    let mut archive = Archive::new(input);
    let (mut links, mut dirs) = (Vec::new(), Vec::new());
    let mut link_names = BTreeSet::<PathBuf>::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let Some(name) = clean_name(&entry.path()?) else {
            continue;
        };
        let (kind, named) = (entry.header().entry_type(), |e| name_entry(&name, e));
        let path = prepare_place(root, &name).map_err(named)?;
        // A hard link may lead to a symbolic link, which does not exist yet.
        let is_late = kind.is_hard_link()
            && find_source(&entry).is_some_and(|source| link_names.contains(&source));
        if kind.is_dir() {
            make_dir(&path).map_err(named)?;
            // The directory behind a link keeps its mode.
            if !path.is_symlink() {
                dirs.push(Deferred { entry, name, path });
            }
        } else if kind.is_symlink() || is_late {
            link_names.insert(name.clone());
            links.push(Deferred { entry, name, path });
        } else {
            unpack_entry(root, &mut entry, &path).map_err(named)?;
        }
    }
    // The mode of a directory may forbid writes, so its contents come first.
    dirs.sort_by(|a, b| b.path.cmp(&a.path));
    for mut late in links.into_iter().chain(dirs) {
        unpack_entry(root, &mut late.entry, &late.path).map_err(|e| name_entry(&late.name, e))?;
    }
    Ok(())
}

/// Makes the name of an entry relative. Returns `None` for the top, and for a name with `..`.
fn clean_name(name: &Path) -> Option<PathBuf> {
    let mut clean = PathBuf::new();
    for part in name.components() {
        match part {
            Component::ParentDir => return None,
            Component::Normal(part) => clean.push(part),
            _ => {}
        }
    }
    clean.file_name().is_some().then_some(clean)
}

/// Makes the directories above an entry, and returns its path without links to directories.
fn prepare_place(root: &Path, name: &Path) -> io::Result<PathBuf> {
    let parent = root.join(name.parent().unwrap_or(name));
    let resolved = match parent.canonicalize() {
        Err(e) if e.kind() == ErrorKind::NotFound => {
            fs::create_dir_all(&parent)?;
            parent.canonicalize()
        }
        resolved => resolved,
    };
    Ok(resolved?.join(name.file_name().unwrap_or_default()))
}

fn make_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        made => made,
    }
}

fn find_source<R: Read>(entry: &Entry<'_, R>) -> Option<PathBuf> {
    clean_name(&entry.link_name().ok()??)
}

fn unpack_entry<R: Read>(root: &Path, entry: &mut Entry<'_, R>, path: &Path) -> io::Result<()> {
    if !entry.header().entry_type().is_hard_link() {
        return entry.unpack(path).map(drop);
    }
    let outside = || io::Error::other("it is a hard link to a file outside of the archive");
    let source = root.join(find_source(entry).ok_or_else(outside)?);
    let identify = |path: &Path| fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()));
    let wanted = identify(&source)?;
    match identify(path) {
        Ok(present) if present == wanted => return Ok(()),
        Ok(_) => fs::remove_file(path)?,
        Err(_) => {}
    }
    match fs::hard_link(&source, path) {
        // A link to a directory has led one of the names to another file system.
        Err(e) if e.kind() == ErrorKind::CrossesDevices => fs::copy(&source, path).map(drop),
        linked => linked,
    }
}

#[cfg(test)]
mod tests {
    use super::super::errors::find_cause;
    use super::*;
    use tar::EntryType::{self, Directory, Link, Regular, Symlink};

    /// The text of an entry is its content, or the target of its link.
    fn unpack(root: &Path, entries: &[(EntryType, &str, &str)]) -> io::Result<()> {
        let mut archive = tar::Builder::new(Vec::new());
        for &(kind, name, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(0o755);
            header.set_size(if kind == Regular {
                text.len() as u64
            } else {
                0
            });
            match kind {
                Link | Symlink => archive.append_link(&mut header, name, text)?,
                _ => archive.append_data(&mut header, name, text.as_bytes())?,
            }
        }
        unpack_tree(root, &archive.into_inner()?[..])
    }

    #[test]
    fn failed_unpacking_names_the_entry_and_has_the_error_number_of_its_cause() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("taken/inside")).unwrap();
        let e = unpack(dir.path(), &[(Regular, "taken", "")]).unwrap_err();
        assert_eq!(find_cause(&e).raw_os_error(), Some(libc::EISDIR), "{e:?}");
        assert_eq!(e.to_string(), "taken: Is a directory (os error 21)");
    }

    #[test]
    fn hard_links_replace_the_files_of_an_earlier_unpacking() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["one", "two"] {
            let files = [(Regular, "a", text), (Link, "b", "a")];
            let links = [(Symlink, "c", "a"), (Link, "d", "c")];
            unpack(dir.path(), &[files, links].concat()).unwrap();
            for name in ["a", "b", "c", "d"] {
                assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
            }
        }
    }

    #[test]
    fn links_of_the_sandbox_are_followed_and_those_of_the_archive_are_not() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(other.path(), dir.path().join("cache")).unwrap();
        let through_old = [(Directory, "cache", ""), (Regular, "cache/note", "x")];
        unpack(dir.path(), &through_old).unwrap();
        assert!(other.path().join("note").exists() && dir.path().join("cache").is_symlink());
        let target = other.path().to_str().unwrap();
        let through_new = [(Symlink, "new", target), (Regular, "new/escaped", "x")];
        assert!(unpack(dir.path(), &through_new).is_err());
        assert!(!other.path().join("escaped").exists());
    }
}
