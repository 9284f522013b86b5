//! The host's decoder of a guest's tree: exact for an honest guest, and harmless for any other.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;

use tidepool_fs::capture::capture_tree;
use tidepool_fs::ext4::{Geometry, Placement};
use tidepool_fs::guest_tree::{Bounds, GuestChunks, GuestTreeError, offer_changed_nodes};
use tidepool_fs::{CaptureOptions, TreeIndex};
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};
use tidepool_proto::{ChunkName, DomainKey, TreeId};

use crate::common::{Chunks, key};
use crate::ext4::{Disk, Random, change};

const DISK_BYTES: u64 = 129 << 20;
type Sent = BTreeMap<ChunkName, Vec<u8>>;

fn capture_in_guest(disk: &Disk, base: Option<&TreeIndex>) -> (TreeIndex, Sent) {
    let key = DomainKey::new([0; 32]);
    let mut chunks = Chunks {
        key: key.clone(),
        ..Chunks::default()
    };
    let index = capture_tree(
        &disk.upper(),
        &key,
        CaptureOptions::SANDBOX,
        base,
        &mut chunks,
    )
    .unwrap()
    .index;
    offer_changed_nodes(&key, &index, base, &mut chunks).unwrap();
    (index, chunks.map.into_iter().collect())
}

fn translate(
    sent: &Sent,
    root: TreeId,
    base: Option<&TreeIndex>,
    store: &mut Chunks,
) -> Result<TreeIndex, GuestTreeError> {
    let bounds = Bounds {
        geometry: Geometry::new(DISK_BYTES).unwrap(),
        chunk_bytes: DISK_BYTES,
        memory_bytes: 16 << 20,
    };
    let mut chunks = GuestChunks::new(tempfile::tempfile().unwrap(), bounds);
    sent.iter()
        .try_for_each(|(name, plain)| chunks.add(*name, plain))?;
    chunks.translate(root, base, &key(), store)
}

/// A name that the host has not made itself would reach the chunks of other sandboxes.
fn check_links(tree: TreeId, store: &Chunks) {
    let (mut open, mut seen) = (vec![ChunkName(tree.0)], HashSet::new());
    while let Some(name) = open.pop() {
        open.extend(store.links[&name].iter().filter(|link| seen.insert(**link)));
    }
}

fn damage(sent: &mut Sent, random: &mut Random) {
    let names = Vec::from_iter(sent.keys().copied());
    let [name, other] = [(); 2].map(|()| names[random.below(names.len())]);
    let copy = sent[&other].clone();
    let plain = sent.get_mut(&name).unwrap();
    let at = random.below(plain.len());
    match random.below(12) {
        0 => drop(sent.remove(&name)),
        1 => *plain = copy,
        2 => plain.truncate(at + 1),
        3 => plain[at..].iter_mut().take(9).for_each(|byte| *byte = 0xff),
        _ => plain[at] ^= 1 << random.below(8),
    }
}

#[test]
fn guests_tree_equals_the_hosts_own_and_a_damaged_one_names_no_foreign_chunk() {
    let tries = if std::env::var_os("TIDEPOOL_LONG").is_some() {
        2000
    } else {
        25
    };
    let (disk, random, mut paths) = (
        Disk::empty(DISK_BYTES),
        &mut Random::new(1),
        vec![PathBuf::new()],
    );
    let (mut in_guest, mut at_host, store) = (None, None, &mut Chunks::default());
    let (mut own, mut outcomes) = (None, [0, 0]);
    for round in 0..20 {
        for _ in 0..15 {
            let _ = change(random, &disk.upper(), &mut paths);
        }
        let (index, sent) = capture_in_guest(&disk, in_guest.as_ref());
        let translated = translate(&sent, index.tree(), at_host.as_ref(), store).unwrap();
        let direct = disk.capture(own.as_ref(), &mut Chunks::default());
        assert_eq!(
            translated.tree(),
            own.insert(direct.index).tree(),
            "round {round}"
        );
        check_links(translated.tree(), store);
        let honest = HashSet::<ChunkName>::from_iter(store.map.keys().copied());
        for _ in 0..tries {
            let mut damaged = sent.clone();
            damage(&mut damaged, random);
            let outcome = translate(&damaged, index.tree(), at_host.as_ref(), store);
            outcomes[usize::from(outcome.is_ok())] += 1;
            if let Ok(accepted) = outcome {
                check_links(accepted.tree(), store);
                // A container may get these files. An error is fine, but no panic.
                let _ = Placement::of_tree(&accepted, Geometry::new(DISK_BYTES).unwrap(), store)
                    .map(|placed| placed.encode((1, 0)));
            }
            store.map.retain(|name, _| honest.contains(name));
            store.links.retain(|name, _| honest.contains(name));
        }
        (in_guest, at_host) = (Some(index), Some(translated));
    }
    assert!(outcomes.iter().all(|count| *count > tries), "{outcomes:?}");
}

#[test]
fn directory_that_contains_itself_ends_at_the_bound() {
    let (root, name) = (ChunkName([1; 32]), ChunkName([2; 32]));
    let refer = |len: usize| {
        Some(BlobRef {
            len: len as u64,
            chunks: vec![name],
        })
    };
    let encode = |len| {
        let entry = Entry {
            name: b"d".into(),
            meta: Meta::default(),
            kind: Kind::Dir {
                children: refer(len),
            },
        };
        TreeNode {
            entries: vec![entry],
        }
        .encode()
    };
    let len = encode(1).len();
    let sent = [
        (root, TreeNode::root(Meta::default(), refer(len)).encode()),
        (name, encode(len)),
    ];
    let outcome = translate(&sent.into(), TreeId(root.0), None, &mut Chunks::default());
    assert!(
        matches!(outcome, Err(GuestTreeError::TooLarge(_))),
        "{outcome:?}"
    );
}
