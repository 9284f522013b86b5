//! Files of the image that were removed while they are open or mapped.
//!
//! CRIU remembers only 32 bits of a removed file's inode number, and those of the image have 64. So
//! it saves such a file anew for each use, and may take one of the sandbox's own files for it.
//! `survey` and `apply` call this.

use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use crate::checkpoint::images::edits::{Images, ghost, remap};
use crate::processes::read_lossy;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Reads the device and inode number of each saved file of the image, by the id of its copy.
fn read_copies(images: &Images) -> io::Result<BTreeMap<u64, (u64, u64)>> {
    let mut copies = BTreeMap::new();
    for entry in images.read_remaps()? {
        if entry.number(remap::KIND) == remap::KIND_GHOST {
            let id = entry.number(remap::TARGET);
            let copy = images.read_ghost(id)?;
            if copy.number(ghost::INODE) > u32::MAX.into() {
                copies.insert(id, (copy.number(ghost::DEVICE), copy.number(ghost::INODE)));
            }
        }
    }
    Ok(copies)
}

/// Makes all uses of a removed file share one copy, and with it their writes and locks.
pub(crate) fn merge_copies(images: &mut Images) -> io::Result<()> {
    let copies = read_copies(images)?;
    let one_of_each: BTreeMap<_, _> = copies.iter().map(|(id, inode)| (inode, *id)).collect();
    if one_of_each.len() == copies.len() {
        return Ok(());
    }
    let mut remaps = images.read_remaps()?;
    for entry in &mut remaps {
        if entry.number(remap::KIND) == remap::KIND_GHOST
            && let Some(inode) = copies.get(&entry.number(remap::TARGET))
        {
            entry.set_number(remap::TARGET, one_of_each[inode]);
        }
    }
    images.replace_remaps(remaps);
    Ok(())
}

/// Fails if CRIU may have taken another removed file for one of the image.
pub(crate) fn refuse_confusion(sandbox: &FrozenSandbox, images: &Images) -> io::Result<()> {
    let copies = read_copies(images)?;
    let shortened = copies.values().map(|(_, inode)| u64::from(*inode as u32));
    let shortened = BTreeSet::from_iter(shortened);
    if shortened.is_empty() {
        return Ok(());
    }
    let root_device = rustix::fs::fstat(&sandbox.root)?.st_dev;
    let open = sandbox.deleted.iter();
    let mut links = Vec::from_iter(open.map(|open| (open.pid, format!("fd/{}", open.fd))));
    for pid in sandbox.pids.keys() {
        let maps = read_lossy(sandbox.proc_path(*pid, "maps")?).unwrap_or_default();
        let removed = maps.lines().filter(|line| line.ends_with(" (deleted)"));
        let ranges = removed.filter_map(|line| line.split(' ').next()?.split_once('-'));
        links.extend(ranges.map(|(start, end)| {
            let [start, end] = [start, end].map(|address| address.trim_start_matches('0'));
            (*pid, format!("map_files/{start}-{end}"))
        }));
    }
    for (pid, link) in links {
        let status = rustix::fs::stat(sandbox.proc_path(pid, &link)?)?;
        if status.st_dev == root_device && shortened.contains(&status.st_ino) {
            return Err(io::Error::other(format!(
                "{} holds a removed file that CRIU cannot tell from a removed file of the image; \
                 restart it",
                sandbox.describe_process(pid)
            )));
        }
    }
    Ok(())
}
