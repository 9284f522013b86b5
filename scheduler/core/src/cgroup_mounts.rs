//! Chooses one lasting mount of each cgroup hierarchy. The runtime's `Cgroups` and the host's check
//! of its machine call [`choose_cgroup_mounts`].
//!
//! Other software mounts cgroups too, and may remove its mounts at any time. The OCI runtime looks
//! for a container's cgroup below `/sys/fs/cgroup`, so the host has to mean the same directories.

use std::path::Path;

use crate::mountinfo::{self, Mount};

const STANDARD_DIR: &str = "/sys/fs/cgroup";

/// The hierarchies of version 1 that the OCI runtime joins. Others belong to their makers.
const V1_HIERARCHIES: [&str; 15] = [
    "blkio",
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "freezer",
    "hugetlb",
    "memory",
    "misc",
    "name=systemd",
    "net_cls",
    "net_prio",
    "perf_event",
    "pids",
    "rdma",
];

/// Returns the mounts that the host uses, at most one of each hierarchy.
///
/// Mounts outside `/sys/fs/cgroup` count only on a machine that has none there.
pub fn choose_cgroup_mounts(table: &[u8]) -> Vec<Mount<'_>> {
    let all = Vec::from_iter(mountinfo::parse(table));
    let is_usable = |mount: &Mount<'_>| {
        (mount.kind == b"cgroup2" || list_v1_names(mount).next().is_some())
            && !mount.root.ends_with(b"//deleted")
            && !is_covered(mount, &all)
    };
    let mut usable = Vec::from_iter(all.iter().copied().filter(is_usable));
    let is_unified = |m: &Mount<'_>| m.kind == b"cgroup2" && m.point == STANDARD_DIR.as_bytes();
    if let Some(unified) = usable.iter().copied().find(is_unified) {
        return vec![unified];
    }
    let is_standard = |mount: &Mount<'_>| mount.path().starts_with(STANDARD_DIR);
    if usable.iter().any(is_standard) {
        usable.retain(is_standard);
    }
    // The sort is stable, so the oldest of equal mounts wins.
    usable.sort_by_key(|mount| {
        let is_read_only = split_at_commas(mount.options).any(|option| option == b"ro");
        (!has_usual_place(mount), is_read_only, mount.root != b"/")
    });
    let mut chosen: Vec<Mount<'_>> = Vec::new();
    for mount in usable {
        // All mounts of one hierarchy have the same device.
        if chosen.iter().all(|other| other.device != mount.device) {
            chosen.push(mount);
        }
    }
    chosen
}

fn split_at_commas(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| *byte == b',')
}

/// Lists the names under which the OCI runtime knows a hierarchy of version 1.
fn list_v1_names(mount: &Mount<'_>) -> impl Iterator<Item = &'static str> {
    let is_mounted = move |name: &&str| {
        mount.kind == b"cgroup"
            && split_at_commas(mount.super_options).any(|o| o == name.as_bytes())
    };
    let names = V1_HIERARCHIES.into_iter().filter(is_mounted);
    names.map(|name| name.trim_start_matches("name="))
}

/// Returns whether a mount is where systemd puts its hierarchy, such as `/sys/fs/cgroup/pids`.
fn has_usual_place(mount: &Mount<'_>) -> bool {
    let below = mount.point.strip_prefix(STANDARD_DIR.as_bytes());
    let Some(dir) = below.and_then(|below| below.strip_prefix(b"/")) else {
        return false;
    };
    if mount.kind == b"cgroup2" {
        return dir == b"unified";
    }
    split_at_commas(dir).all(|part| list_v1_names(mount).any(|name| name.as_bytes() == part))
}

/// Returns whether the path of a mount leads to another mount, which lies on it or on a directory
/// above it.
fn is_covered<'a>(mount: &'a Mount<'a>, all: &'a [Mount<'a>]) -> bool {
    if (all.iter()).any(|other| other.parent == mount.id && other.point == mount.point) {
        return true;
    }
    let find_parent = |child: &&Mount<'_>| {
        (all.iter()).find(|other| other.id == child.parent && other.id != child.id)
    };
    // A table that changed while it was read may have a circle.
    let mut lineage = std::iter::successors(Some(mount), find_parent).take(all.len());
    lineage.any(|own| {
        let path = own.path();
        let is_above = |dir: &Path| dir != path && path.starts_with(dir);
        // A mount on `/` hides nothing, since paths begin below it.
        let mut siblings = (all.iter()).filter(|m| m.parent == own.parent && m.point != b"/");
        siblings.any(|sibling| is_above(&sibling.path()))
    })
}
