//! Finds the mounts of a service that have become impossible, because a file has taken the place of
//! a directory or the other way round. A start with only files goes on without them.

use std::path::Path;

use tidepool_runtime::{HostMount, SandboxSpec};

/// Returns a sentence for each mount that it drops. `upper` has the changed files of the service.
pub(super) fn drop_blocked_mounts(spec: &mut SandboxSpec, upper: &Path) -> Vec<String> {
    let (all, mut dropped) = (spec.mounts.clone(), Vec::new());
    let mut keep = |target: &Path, is_dir: bool| {
        let is_blocked = is_blocked(&all, upper, target, is_dir);
        let why = "a file has taken the place of a directory, or a directory that of a file";
        dropped.extend(is_blocked.then(|| format!("it cannot mount {target:?}: {why}")));
        !is_blocked
    };
    (spec.mounts).retain(|mount| keep(&mount.target, mount.source.is_dir()));
    spec.tmpfs.retain(|tmpfs| keep(tmpfs.target.as_ref(), true));
    dropped
}

/// It follows no link, since a link leads elsewhere on the host than inside.
fn is_blocked(mounts: &[HostMount], upper: &Path, target: &Path, is_dir: bool) -> bool {
    let is_outer = |mount: &&HostMount| mount.target != target && target.starts_with(&mount.target);
    let outer = mounts.iter().filter(is_outer).max_by_key(|own| &own.target);
    let (top, source) = outer.map_or((Path::new("/"), upper), |own| (&own.target, &own.source));
    let mut path = source.to_owned();
    for part in target.strip_prefix(top).unwrap_or(target) {
        path.push(part);
        match path.symlink_metadata() {
            Ok(found) if !found.is_dir() && !found.is_file() => return false,
            Ok(_) => {}
            Err(e) => return e.kind() == std::io::ErrorKind::NotADirectory,
        }
    }
    path.is_dir() != is_dir
}
