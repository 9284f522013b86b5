//! Selects the files of a patch between two checkpoints, as git would see them. The host's
//! `operations/patch/` loads and writes them.

use tidepool_proto::api::changes::LeftOutReason;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Kind, TreeNode};

use crate::changes::{EntryPair, Next, VisibleRoot, walk_pairs};
use crate::ignore::IgnoreRules;
use crate::overlay::{LayeredDir, VisibleEntry};

/// The three modes of a file that git knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitMode {
    Plain = 0o100_644,
    Executable = 0o100_755,
    Link = 0o120_000,
}

/// A file or link in one checkpoint. The content of a link is its target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitFile {
    pub mode: GitMode,
    pub content: Content,
}

/// The change of one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PatchChange {
    /// The file before and after. At least one of both exists.
    File(Box<[Option<GitFile>; 2]>),
    LeftOut(LeftOutReason),
}

/// Lists the changes below two directories with their relative paths, in path order. It stops once
/// it has more than `limit`.
///
/// `load` reads the node of a directory's children. Excluded directories are never loaded.
pub fn select_changes<E>(
    [before, after]: [VisibleRoot; 2],
    exclude: &IgnoreRules,
    limit: usize,
    load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
) -> Result<Vec<(Vec<u8>, PatchChange)>, E> {
    let mut changes = Vec::new();
    walk_pairs(before, after, load, |path, pair| {
        let name = path.rsplit(|b| *b == b'/').next().unwrap_or(path);
        let is_dir = pair.iter().flatten().all(VisibleEntry::is_dir);
        if name == b".git" || exclude.ignores(path, is_dir) {
            return Next::Skip;
        }
        if !path.is_empty() {
            let found = [find_file_change(path, pair), find_unknown_kind(pair)];
            changes.extend(found.into_iter().flatten().map(|c| (path.to_vec(), c)));
        }
        if changes.len() > limit {
            Next::Stop
        } else {
            Next::Enter
        }
    })?;
    Ok(changes)
}

fn find_file_change(path: &[u8], pair: &EntryPair) -> Option<PatchChange> {
    let files = pair.each_ref().map(|e| e.as_ref().and_then(view_as_git));
    if files[0] == files[1] {
        return None;
    }
    let is_link = files.iter().flatten().any(|f| f.mode == GitMode::Link);
    Some(if is_refused_by_git(path, is_link) {
        PatchChange::LeftOut(LeftOutReason::RefusedName)
    } else {
        PatchChange::File(Box::new(files))
    })
}

fn view_as_git(entry: &VisibleEntry) -> Option<GitFile> {
    let (mode, content) = match &entry.kind {
        Kind::File { content, .. } if entry.meta.mode & 0o100 == 0 => {
            (GitMode::Plain, content.clone())
        }
        Kind::File { content, .. } => (GitMode::Executable, content.clone()),
        Kind::Symlink { target } => (GitMode::Link, Content::Inline(target.clone())),
        _ => return None,
    };
    Some(GitFile { mode, content })
}

/// Finds a new entry of a kind that no patch can create.
fn find_unknown_kind([before, after]: &EntryPair) -> Option<PatchChange> {
    let after = after.as_ref()?;
    let reason = match after.kind {
        Kind::File { .. } | Kind::Symlink { .. } => return None,
        Kind::Dir { .. } if after.children != LayeredDir::default() => return None,
        Kind::Dir { .. } => LeftOutReason::EmptyDirectory,
        _ => LeftOutReason::Special,
    };
    let is_new = before.as_ref().is_none_or(|old| old.kind != after.kind);
    is_new.then_some(PatchChange::LeftOut(reason))
}

/// Tells whether a path could be git's own on Windows. `git apply` refuses a whole patch for it,
/// on every system.
fn is_refused_by_git(path: &[u8], is_link: bool) -> bool {
    let path = String::from_utf8_lossy(path).to_ascii_lowercase();
    path.split(['/', '\\']).any(|name| {
        let name = name.split(':').next().unwrap_or(name);
        let name = name.trim_end_matches([' ', '.']);
        let is_short_name = name.starts_with("gitmod~") || name.starts_with("gi7eba~");
        matches!(name, ".git" | "git~1") || (is_link && (name == ".gitmodules" || is_short_name))
    })
}
