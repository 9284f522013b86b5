//! Packs the directory that a build copies from, without the paths of its `.dockerignore`.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::patterns::{Rules, Verdict};

/// Writes a tar of the files, directories and links below `root` that `ignore` leaves.
/// `ignore` is the text of a `.dockerignore`.
///
/// Returns the files that it packs empty, as BuildKit does: an exception lists them, and a later
/// rule for one of their directories withholds their contents.
pub fn pack_context(root: &Path, ignore: &str, out: impl Write) -> io::Result<Vec<PathBuf>> {
    let rules = Rules::new(ignore.lines().filter(|line| !line.starts_with('#')));
    let rules = rules.map_err(|e| io::Error::other(format!(".dockerignore: {e}")))?;
    let mut packer = Packer {
        root,
        rules: &rules,
        emptied: Vec::new(),
        archive: tar::Builder::new(out),
        dirs: HashSet::from([PathBuf::new()]),
        hard_links: HashMap::new(),
    };
    let mut dirs = vec![(PathBuf::new(), Verdict::default())];
    while let Some((dir, of_dir)) = dirs.pop() {
        let entries = match std::fs::read_dir(root.join(&dir)) {
            Err(_) if of_dir.is_match => continue,
            entries => entries.map_err(|e| name_path(&root.join(&dir), &e))?,
        };
        for entry in entries {
            let entry = entry?;
            let name = dir.join(entry.file_name());
            let verdict = rules.judge_path(name.as_os_str().as_bytes(), &of_dir);
            if !verdict.is_match {
                packer
                    .pack_entry(&name)
                    .map_err(|e| name_path(&entry.path(), &e))?;
            }
            if entry.file_type()?.is_dir() && (!verdict.is_match || rules.has_exceptions()) {
                dirs.push((name, verdict));
            }
        }
    }
    packer.archive.into_inner()?.flush()?;
    Ok(packer.emptied)
}

struct Packer<'a, W: Write> {
    root: &'a Path,
    rules: &'a Rules,
    emptied: Vec<PathBuf>,
    archive: tar::Builder<W>,
    /// The directories in the archive.
    dirs: HashSet<PathBuf>,
    /// The first name of each file that has several, by device and inode.
    hard_links: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> Packer<'_, W> {
    /// Packs an entry after its parents, even if those are ignored.
    fn pack_entry(&mut self, name: &Path) -> io::Result<()> {
        if let Some(parent) = name.parent().filter(|dir| !self.dirs.contains(*dir)) {
            self.pack_entry(parent)?;
        }
        let (archive, path) = (&mut self.archive, self.root.join(name));
        let found = std::fs::symlink_metadata(&path)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&found);
        header.set_mode(found.mode() & 0o7777);
        header.set_uid(0);
        header.set_gid(0);
        if found.is_symlink() {
            return archive.append_link(&mut header, name, std::fs::read_link(path)?);
        }
        if found.is_dir() {
            self.dirs.insert(name.into());
            return archive.append_data(&mut header, name, io::empty());
        }
        if !found.is_file() {
            return Ok(());
        }
        if self.rules.has_exceptions() && self.rules.is_excluded_last(name) {
            self.emptied.push(name.into());
            header.set_size(0);
            return archive.append_data(&mut header, name, io::empty());
        }
        let inode = (found.dev(), found.ino());
        if let Some(first) = self.hard_links.get(&inode) {
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            return archive.append_link(&mut header, name, first);
        }
        if found.nlink() > 1 {
            self.hard_links.insert(inode, name.into());
        }
        let mut content = io::Read::take(std::fs::File::open(path)?, found.len());
        archive.append_data(&mut header, name, &mut content)?;
        if content.limit() > 0 {
            return Err(io::Error::other("it shrank while it was read"));
        }
        Ok(())
    }
}

fn name_path(path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}
