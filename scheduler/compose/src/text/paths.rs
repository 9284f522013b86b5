//! Paths as texts. Links are not followed, since the reader sees no file system.

use crate::error::{Result, invalid};

const MAX_PATH_BYTES: usize = 4096;

/// Returns an absolute path without `.` and `..`. A relative `path` begins in `directory`.
pub(crate) fn join_path(directory: &str, path: &str) -> Result<String> {
    let start = if path.starts_with('/') { "" } else { directory };
    if start.len() + path.len() > MAX_PATH_BYTES {
        return invalid(format!("{path:.80} has over {MAX_PATH_BYTES} bytes"));
    }
    let mut parts = Vec::new();
    for part in start.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            name => parts.push(name),
        }
    }
    Ok(format!("/{}", parts.join("/")))
}

/// Returns the rest of `path` if it is `directory` or lies below. The rest is empty or begins with
/// a slash.
pub(crate) fn strip_directory<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(directory.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}

/// Tells whether a path names a repository, a URL or an artifact.
pub(crate) fn is_remote(path: &str) -> bool {
    path.contains("://") || path.starts_with("git@") || path.starts_with("github.com/")
}
