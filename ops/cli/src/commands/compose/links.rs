//! Joins the copies that symbolic links make the same files. The reader of a project compares only
//! the texts of paths, because it runs on another machine.

use std::path::{Path, PathBuf};

use tidepool_proto::api::compose::{COPY_ENTRY, ComposeCopy};
use tidepool_proto::api::groups::Group;

/// Returns the copies that lie in no other copy, and leads the mounts of the rest into these.
pub(super) fn join_linked_copies(group: &mut Group, copies: &[ComposeCopy]) -> Vec<ComposeCopy> {
    let resolve = |copy: &ComposeCopy| (resolve_links(copy.path.as_ref()), copy.clone());
    let mut sorted = Vec::from_iter(copies.iter().map(resolve));
    sorted.sort_by(|a, b| a.0.cmp(&b.0));
    let mut kept: Vec<(PathBuf, ComposeCopy)> = Vec::new();
    for (real, copy) in sorted {
        if let Some((top, outer)) = kept.last_mut()
            && let Some(below) = real.strip_prefix(top).ok().and_then(Path::to_str)
        {
            move_into(outer, below, &copy, group);
        } else {
            kept.push((real, copy));
        }
    }
    kept.into_iter().map(|(_, copy)| copy).collect()
}

/// The end of the path need not exist.
fn resolve_links(path: &Path) -> PathBuf {
    let resolve = |start: &Path| {
        let mut real = start.canonicalize().ok()?;
        real.extend(path.strip_prefix(start).ok()?);
        Some(real)
    };
    path.ancestors().find_map(resolve).unwrap_or(path.into())
}

fn move_into(outer: &mut ComposeCopy, below: &str, inner: &ComposeCopy, group: &mut Group) {
    let slash = if below.is_empty() { "" } else { "/" };
    for (path, must_exist) in &inner.mounted {
        let moved = path.replacen(&inner.path, &format!("{}{slash}{below}", outer.path), 1);
        *outer.mounted.entry(moved).or_default() |= must_exist;
    }
    let entry = format!("{COPY_ENTRY}{slash}{below}");
    let mounts = group.services.iter_mut().flat_map(|own| &mut own.mounts);
    for mount in mounts.filter(|mount| mount.volume == inner.volume) {
        mount.volume.clone_from(&outer.volume);
        if let Some(subpath) = &mut mount.subpath {
            *subpath = subpath.replacen(COPY_ENTRY, &entry, 1);
        }
    }
    group.volumes.retain(|volume| volume.name != inner.volume);
}
