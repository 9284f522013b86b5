//! Descriptions of files and lists of directories, which `init files` prints.

use super::metadata::{Metadata, read_metadata};
use crate::users::read_names;
use serde::Serialize;
use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const MAX_ENTRIES: usize = 200_000;

/// The `FileInfo` of the host's API.
#[derive(Serialize)]
pub(super) struct FileInfo {
    path: String,
    kind: &'static str,
    bytes: u64,
    mode: u32,
    owner: String,
    group: String,
    modified_ms: i64,
    link: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<LinkTarget>,
    metadata: Metadata,
}

/// The `LinkTarget` of the host's API.
#[derive(Serialize)]
struct LinkTarget {
    path: String,
    mode: u32,
}

fn follow_link(link: &Path) -> Option<LinkTarget> {
    let path = fs::canonicalize(link).ok()?;
    Some(LinkTarget {
        mode: fs::metadata(&path).ok()?.mode() & 0o7777,
        path: path.display().to_string(),
    })
}

/// Describes files with the names of their owners.
pub(super) struct Lister {
    users: HashMap<u32, String>,
    groups: HashMap<u32, String>,
}

impl Lister {
    pub(super) fn new() -> Self {
        Self {
            users: read_names("/etc/passwd"),
            groups: read_names("/etc/group"),
        }
    }

    /// For a symbolic link, `kind`, `target` and `metadata` describe the target.
    pub(super) fn describe(&self, path: &Path) -> io::Result<FileInfo> {
        let own = fs::symlink_metadata(path)?;
        let name = |names: &HashMap<u32, String>, id: u32| {
            names.get(&id).cloned().unwrap_or_else(|| id.to_string())
        };
        let whole_ms = own.mtime().saturating_mul(1000);
        Ok(FileInfo {
            path: path.display().to_string(),
            kind: match fs::metadata(path) {
                Ok(target) if target.is_file() => "file",
                Ok(target) if target.is_dir() => "directory",
                _ => "other",
            },
            bytes: own.len(),
            mode: own.mode() & 0o7777,
            owner: name(&self.users, own.uid()),
            group: name(&self.groups, own.gid()),
            modified_ms: whole_ms.saturating_add(own.mtime_nsec() / 1_000_000),
            link: fs::read_link(path).ok().map(|to| to.display().to_string()),
            target: own.is_symlink().then(|| follow_link(path)).flatten(),
            metadata: read_metadata(path),
        })
    }

    /// Lists `depth` levels of a directory. Follows no link below it.
    pub(super) fn list(&self, top: &Path, depth: u32) -> io::Result<Vec<FileInfo>> {
        let (mut found, mut dirs) = (Vec::new(), vec![(top.to_owned(), 1)]);
        while let Some((dir, level)) = dirs.pop() {
            let entries = match fs::read_dir(dir) {
                Err(e) if level > 1 && e.kind() == ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                match self.describe(&entry.path()) {
                    Err(e) if e.kind() == ErrorKind::NotFound => continue,
                    info => found.push(info?),
                }
                if found.len() > MAX_ENTRIES {
                    return Err(io::Error::other(format!(
                        "it has over {MAX_ENTRIES} entries"
                    )));
                }
                if level < depth && entry.file_type()?.is_dir() {
                    dirs.push((entry.path(), level + 1));
                }
            }
        }
        found.sort_by(|a, b| Path::new(&a.path).cmp(Path::new(&b.path)));
        Ok(found)
    }
}
