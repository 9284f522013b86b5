//! Connected unix sockets of which a child has both ends, and an older process only one.
//!
//! CRIU makes a pair in the holder with the lowest pid of the end that its image lists last. It
//! crashes if that process also has the other end, but is not the first holder of that. So `apply`
//! lists such ends the other way round.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::checkpoint::images::edits::{Edit, FILES, Images, file, tree};

/// Tags of `unix_sk_entry`.
const INODE: u32 = 2;
const PEER: u32 = 8;
/// The tag of the descriptor table in `task_kobj_ids_entry`, and of the file in `fdinfo_entry`.
const TABLE: u32 = 2;
const FILE_ID: u32 = 1;

pub(crate) fn edit_images(images: &mut Images) -> io::Result<()> {
    let mut files = images.read(FILES)?;
    let (mut places, mut pairs) = (BTreeMap::new(), Vec::new());
    for (place, entry) in files.entries.iter().enumerate() {
        if !entry.bytes(file::UNIX_SOCKET).is_empty() {
            let socket = entry.message(file::UNIX_SOCKET)?;
            let (own, peer) = (socket.number(INODE), socket.number(PEER));
            pairs.extend(places.get(&(peer, own)).map(|earlier| [*earlier, place]));
            places.insert((own, peer), place);
        }
    }
    if pairs.is_empty() {
        return Ok(());
    }
    let holders = list_holders(images)?;
    pairs.retain(|ends| {
        let [earlier, later] = ends.map(|end| holders.get(&files.entries[end].number(file::ID)));
        let maker = later.and_then(BTreeSet::first);
        earlier
            .zip(maker)
            .is_some_and(|(all, maker)| all.contains(maker) && all.first() != Some(maker))
    });
    for [earlier, later] in &pairs {
        files.entries.swap(*earlier, *later);
    }
    if !pairs.is_empty() {
        images.insert(FILES.into(), Edit::Content(files));
    }
    Ok(())
}

/// Returns the pids that hold each open file.
fn list_holders(images: &Images) -> io::Result<BTreeMap<u64, BTreeSet<u64>>> {
    let mut holders = BTreeMap::<_, BTreeSet<_>>::new();
    for pid in images
        .read(tree::NAME)?
        .entries
        .iter()
        .map(|p| p.number(tree::PID))
    {
        // A zombie has neither image.
        let ids = format!("ids-{pid}.img");
        if !images.contains(&ids) {
            continue;
        }
        let table = format!("fdinfo-{}.img", images.read_entry(&ids)?.number(TABLE));
        if images.contains(&table) {
            for descriptor in images.read(&table)?.entries {
                holders
                    .entry(descriptor.number(FILE_ID))
                    .or_default()
                    .insert(pid);
            }
        }
    }
    Ok(holders)
}
