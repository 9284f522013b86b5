//! Packs a directory into a tar, while programs may go on changing it.

use super::errors::name_entry;
use super::opening::open_regular;
use rustix::fs::Access;
use std::fs::{self, File, FileType};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// How often a file is packed that shrinks each time.
const MAX_TRIES: usize = 5;

/// Writes a tar of a directory, without pipes, sockets and devices. Leaves out the files that
/// vanish meanwhile.
pub(super) fn pack_tree(root: &Path, output: impl Write) -> io::Result<()> {
    // Only a failure before the first byte reaches the client with its reason.
    let entries = list_entries(root)?;
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    for (name, kind) in entries {
        let path = root.join(&name);
        let packed = if kind.is_file() {
            pack_file(&mut archive, &path, &name)
        } else {
            archive.append_path_with_name(&path, &name)
        };
        skip_vanished(packed).map_err(|e| name_entry(&name, e))?;
    }
    archive.into_inner()?.flush()
}

fn skip_vanished<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

/// Lists the entries of a tree, each directory before its contents. Fails if one is unreadable.
fn list_entries(root: &Path) -> io::Result<Vec<(PathBuf, FileType)>> {
    let mut entries = list_dir(root, Path::new(""))?;
    let mut next = 0;
    while let Some((name, kind)) = entries.get(next) {
        let inside = if kind.is_dir() {
            list_dir(root, name)
        } else if kind.is_file() {
            let readable = rustix::fs::access(root.join(name), Access::READ_OK);
            readable.map(|()| Vec::new()).map_err(io::Error::from)
        } else {
            Ok(Vec::new())
        };
        let inside = skip_vanished(inside).map_err(|e| name_entry(name, e))?;
        entries.extend(inside.unwrap_or_default());
        next += 1;
    }
    Ok(entries)
}

fn list_dir(root: &Path, dir: &Path) -> io::Result<Vec<(PathBuf, FileType)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let kind = skip_vanished(entry.file_type())?;
        let kind = kind.filter(|kind| kind.is_file() || kind.is_dir() || kind.is_symlink());
        entries.extend(kind.map(|kind| (dir.join(entry.file_name()), kind)));
    }
    Ok(entries)
}

/// Adds a file with the length that it has now. `tar` would copy a growing file to its new end, and
/// so break the archive.
fn pack_file(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let mut file = open_regular(path, File::options().read(true))?;
    for _ in 0..MAX_TRIES {
        let found = file.metadata()?;
        let has_holes = found.blocks() * 512 < found.len();
        if has_holes {
            // `tar` leaves the holes out, and then copies fixed ranges.
            return archive.append_file(name, &mut file);
        }
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&found);
        let mut content = (&file).take(found.len());
        let padded = (&mut content).chain(io::repeat(0)).take(found.len());
        archive.append_data(&mut header, name, padded)?;
        if content.limit() == 0 {
            return Ok(());
        }
        // The file has shrunk. A later entry of the same name replaces the padded one.
        io::Seek::rewind(&mut file)?;
    }
    Err(io::Error::other("it shrank each time that it was read"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls a function whenever the archive is written to.
    struct Meddler<F>(F, Vec<u8>);

    impl<F: FnMut(usize)> Write for Meddler<F> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0(self.1.len());
            self.1.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Packs two files, and returns the entries. `meddle` gets each file and the bytes so far.
    fn pack_two(meddle: impl Fn(&Path, usize)) -> Vec<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a", "b"].map(|name| dir.path().join(name));
        for path in &paths {
            fs::write(path, "first").unwrap();
        }
        let meddle_all = |written: usize| paths.iter().for_each(|path| meddle(path, written));
        let mut output = Meddler(meddle_all, Vec::new());
        pack_tree(dir.path(), &mut output).unwrap();
        let mut archive = tar::Archive::new(&output.1[..]);
        let mut contents = Vec::new();
        for entry in archive.entries().unwrap() {
            contents.push(Vec::new());
            let content = contents.last_mut().unwrap();
            entry.unwrap().read_to_end(content).unwrap();
        }
        contents
    }

    #[test]
    fn file_that_grows_while_it_is_packed_leaves_the_archive_whole() {
        let contents = pack_two(|path, written| {
            let mut file = File::options().append(true).open(path).unwrap();
            if written < 4096 {
                file.write_all(&[b'x'; 600]).unwrap();
            }
        });
        assert_eq!((contents.len(), &contents[0][..]), (2, &b"first"[..]));
    }

    #[test]
    fn file_that_vanishes_after_the_listing_is_left_out() {
        let contents = pack_two(|path, _| drop(fs::remove_file(path)));
        assert_eq!(contents, [b"first"]);
    }

    #[test]
    fn file_that_shrinks_while_it_is_packed_is_packed_again() {
        let contents = pack_two(|path, written| {
            if written == 0 {
                fs::write(path, "new").unwrap();
            }
        });
        assert_eq!(contents, [&b"new\0\0"[..], b"new", b"new"]);
    }
}
