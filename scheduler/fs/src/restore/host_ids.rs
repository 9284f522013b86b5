//! Translates the user and group ids of a tree to the host's ids, for `apply_edits`.
//!
//! A tree has the ids that the sandbox sees, from 0 on. Seen from the host, the files of its
//! mounted root belong to the host's ids of that sandbox.

use std::ops::Range;

use tidepool_proto::tree::Meta;

/// Stands in for an id that lies outside the sandbox's id range.
const NOBODY: u32 = 65534;
const ACLS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];
/// An ACL is a version, and then entries of a tag, permissions and an id
/// (`linux/posix_acl_xattr.h`).
const ACL_HEADER: usize = 4;
const ACL_ENTRY: usize = 8;
/// The tags of entries for one user or group. The ids of the others mean nothing.
const NAMED_TAGS: [u16; 2] = [0x02, 0x08];

/// Returns the metadata as the host has to set it, given the host's ids of the sandbox.
pub(super) fn to_host(meta: &Meta, ids: &Range<u32>) -> Meta {
    let mut meta = meta.clone();
    meta.uid = id_to_host(meta.uid, ids);
    meta.gid = id_to_host(meta.gid, ids);
    for (name, value) in &mut meta.xattrs {
        if ACLS.contains(&name.as_slice()) {
            acl_to_host(value, ids);
        }
    }
    meta
}

fn id_to_host(id: u32, ids: &Range<u32>) -> u32 {
    match ids.start.checked_add(id) {
        Some(host) if ids.contains(&host) => host,
        _ => ids.start + NOBODY,
    }
}

fn acl_to_host(acl: &mut [u8], ids: &Range<u32>) {
    let entries = acl.get_mut(ACL_HEADER..).unwrap_or_default();
    for entry in entries.as_chunks_mut::<ACL_ENTRY>().0 {
        let (tag, id) = entry.split_at_mut(4);
        if NAMED_TAGS.contains(&u16::from_le_bytes([tag[0], tag[1]])) {
            let inside = u32::from_le_bytes([id[0], id[1], id[2], id[3]]);
            id.copy_from_slice(&id_to_host(inside, ids).to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_and_named_acl_entries_are_translated() {
        let acl = |user: u32| {
            let entry =
                |tag: u16, id: u32| [&tag.to_le_bytes(), &[6, 0], &id.to_le_bytes()[..]].concat();
            [vec![2, 0, 0, 0], entry(0x01, u32::MAX), entry(0x02, user)].concat()
        };
        let meta = Meta {
            uid: 0,
            gid: 70_000,
            xattrs: vec![
                (ACLS[0].to_vec(), acl(1000)),
                (b"user.x".to_vec(), acl(1000)),
            ],
            ..Meta::default()
        };
        let ids = 1 << 20..(1 << 20) + 65536;
        let host = to_host(&meta, &ids);
        assert_eq!((host.uid, host.gid), (1 << 20, (1 << 20) + NOBODY));
        assert_eq!(host.xattrs[0].1, acl((1 << 20) + 1000));
        assert_eq!(host.xattrs[1], meta.xattrs[1]);
    }
}
