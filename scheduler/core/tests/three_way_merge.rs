//! The merge of three trees against the same merge done path by path.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use tidepool_proto::api::{ChangeKind, MergeSide};
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};
use tidepool_scheduler_core::merge::{EditAction, Merge, Roots, Versions, merge};

use crate::common::{Model, Nodes, OPAQUE, root};

/// A merge of the uppers `base`, `ours` and `theirs` over an image.
fn run(image: &Model, uppers: [&Model; 3], prefer: Option<MergeSide>) -> Merge {
    let mut nodes = Nodes::default();
    let image = nodes.root(image);
    let uppers = uppers.map(|upper| nodes.root(upper));
    merge_nodes(nodes, &image, uppers, prefer)
}

fn merge_nodes(
    nodes: Nodes,
    image: &TreeNode,
    [base, ours, theirs]: [TreeNode; 3],
    prefer: Option<MergeSide>,
) -> Merge {
    let nodes = RefCell::new(nodes);
    let uppers = Versions {
        base: &base,
        ours: &ours,
        theirs: &theirs,
    };
    let load = |blob: &_| Ok::<_, !>(nodes.borrow_mut().load(blob));
    merge(image, uppers, Roots::One, prefer, load).unwrap()
}

/// Returns the tree that processes see: an upper over an image.
fn see(image: Option<&Model>, upper: &Model) -> Model {
    let Model::Dir(mode, entries) = upper else {
        return upper.clone();
    };
    let mut seen = match image {
        Some(Model::Dir(_, below)) if mode & OPAQUE == 0 => below.clone(),
        _ => BTreeMap::new(),
    };
    for (name, entry) in entries {
        let below = seen.remove(name);
        seen.insert(*name, see(below.as_ref(), entry));
    }
    seen.retain(|_, entry| *entry != Model::Whiteout);
    // Directories that only the image has may contain whiteouts too.
    let seen = seen
        .into_iter()
        .map(|(name, entry)| (name, see(None, &entry)));
    Model::Dir(*mode, seen.collect())
}

/// Applies the edits of a merge to a tree that `see` returned.
fn apply(mut seen: Model, merge: &Merge) -> Model {
    for edit in &merge.edits {
        let mut dir = &mut seen;
        let names = edit.path.split(|b| *b == b'/').filter(|n| !n.is_empty());
        let names: Vec<u8> = names.map(|name| name[0]).collect();
        let Some((last, above)) = names.split_last() else {
            panic!("the root never changes");
        };
        for name in above {
            let Model::Dir(_, entries) = dir else {
                panic!("{:?} is below a file", edit.path);
            };
            dir = entries.get_mut(name).expect("the directory is there");
        }
        let Model::Dir(_, entries) = dir else {
            panic!("{:?} is below a file", edit.path);
        };
        match &edit.action {
            EditAction::Remove => drop(entries.remove(last).expect("it was there")),
            EditAction::SetMeta(meta) => match entries.get_mut(last).expect("it is there") {
                Model::File(_, mode) | Model::Dir(mode, _) => *mode = meta.mode,
                Model::Whiteout => panic!("a whiteout is not seen"),
            },
            EditAction::Put { meta, kind } => {
                let new = match kind {
                    Kind::File { content, .. } => Model::File(content.len() as u8, meta.mode),
                    _ => Model::Dir(meta.mode, BTreeMap::new()),
                };
                entries.insert(*last, new);
            }
        }
    }
    seen
}

fn conflicts(merge: &Merge) -> Vec<(&str, ChangeKind, ChangeKind)> {
    let conflicts = merge.conflicts.iter();
    conflicts
        .map(|c| (c.path.as_str(), c.ours, c.theirs))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn merge_into_an_unchanged_sandbox_gives_the_other_one(
        image in root(2), base in root(4), theirs in root(4)
    ) {
        let merged = run(&image, [&base, &base, &theirs], None);
        prop_assert_eq!(&merged.conflicts, &[]);
        prop_assert_eq!(apply(see(Some(&image), &base), &merged), see(Some(&image), &theirs));
    }

    #[test]
    fn merge_of_an_unchanged_sandbox_gives_nothing(
        image in root(2), base in root(4), ours in root(4)
    ) {
        prop_assert_eq!(run(&image, [&base, &ours, &base], None), Merge::default());
        prop_assert_eq!(run(&image, [&base, &ours, &ours], None), Merge::default());
    }

    #[test]
    fn conflicts_are_the_same_from_both_sides(
        image in root(2), base in root(4), ours in root(4), theirs in root(4)
    ) {
        let (one, other) = (
            run(&image, [&base, &ours, &theirs], None),
            run(&image, [&base, &theirs, &ours], None),
        );
        let swapped: Vec<_> = conflicts(&other).into_iter().map(|(p, a, b)| (p, b, a)).collect();
        prop_assert_eq!(conflicts(&one), swapped);
    }

    #[test]
    fn second_merge_finds_nothing_to_do(base in root(2), ours in root(2), theirs in root(2)) {
        let image = Model::Dir(0, BTreeMap::new());
        let merged = run(&image, [&base, &ours, &theirs], Some(MergeSide::Theirs));
        let result = apply(see(None, &ours), &merged);
        let again = run(&image, [&base, &result, &theirs], None);
        prop_assert_eq!(again, Merge::default());
    }

    #[test]
    fn preferring_ours_keeps_every_path_in_conflict(
        base in root(2), ours in root(2), theirs in root(2)
    ) {
        let image = Model::Dir(0, BTreeMap::new());
        let merged = run(&image, [&base, &ours, &theirs], Some(MergeSide::Ours));
        for conflict in &merged.conflicts {
            prop_assert!(merged.edits.iter().all(|e| e.change.path != conflict.path));
        }
    }
}

fn file(name: &[u8], content: &[u8], mtime_s: i64, link_group: Option<u64>) -> Entry {
    let meta = Meta {
        mtime_s,
        ..Meta::default()
    };
    let content = Content::Inline(content.to_vec());
    Entry {
        name: name.to_vec(),
        meta,
        kind: Kind::File {
            content,
            link_group,
        },
    }
}

/// Merges uppers with these files in their roots, over an empty image.
fn merge_files(uppers: [Vec<Entry>; 3]) -> Merge {
    let mut nodes = Nodes::default();
    let uppers = uppers.map(|files| TreeNode::root(Meta::default(), nodes.store(files)));
    let image = TreeNode::root(Meta::default(), None);
    merge_nodes(nodes, &image, uppers, None)
}

#[test]
fn modification_time_alone_never_conflicts() {
    let version = |content: &[u8], mtime| vec![file(b"f", content, mtime, None)];
    let touched = merge_files([version(b"a", 1), version(b"a", 1), version(b"a", 2)]);
    let [edit] = &touched.edits[..] else {
        panic!("{touched:?}");
    };
    assert!(matches!(&edit.action, EditAction::SetMeta(meta) if meta.mtime_s == 2));
    assert_eq!(edit.change.change, ChangeKind::Metadata);
    for [ours, theirs] in [
        [version(b"b", 2), version(b"a", 3)],
        [version(b"b", 2), version(b"b", 3)],
        [version(b"a", 2), version(b"a", 3)],
    ] {
        let merged = merge_files([version(b"a", 1), ours, theirs]);
        assert_eq!(merged, Merge::default());
    }
    let changed = merge_files([version(b"a", 1), version(b"a", 2), version(b"b", 3)]);
    assert_eq!((changed.edits.len(), changed.conflicts.len()), (1, 0));
}

#[test]
fn new_name_of_a_file_is_linked_to_the_one_that_stays() {
    let linked = |name: &[u8]| file(name, b"x", 0, Some(7));
    let before = vec![linked(b"a"), linked(b"b")];
    let after = vec![linked(b"a"), linked(b"b"), linked(b"c")];
    let merged = merge_files([before.clone(), before.clone(), after.clone()]);
    let paths: Vec<&[u8]> = merged.edits.iter().map(|e| &e.path[..]).collect();
    assert_eq!(paths, [b"c"]);
    assert_eq!(merged.kept_links, [(7, b"a".to_vec())].into());

    // The first name is another file by now.
    let ours = vec![file(b"a", b"new", 0, None), file(b"b", b"x", 0, None)];
    let merged = merge_files([before, ours, after]);
    assert_eq!(merged.kept_links, [(7, b"b".to_vec())].into());
}

#[test]
fn directory_that_one_side_removed_and_the_other_changed_is_one_conflict() {
    let dir = |files: &[(u8, u8)]| {
        let files = files
            .iter()
            .map(|(name, len)| (*name, Model::File(*len, 0)));
        Model::Dir(0, [(b'd', Model::Dir(0, files.collect()))].into())
    };
    let empty = Model::Dir(0, BTreeMap::new());
    let (base, changed) = (dir(&[(b'a', 1), (b'b', 1)]), dir(&[(b'a', 2), (b'b', 1)]));
    let merged = run(&empty, [&base, &changed, &empty], None);
    let expected = [("d", ChangeKind::Modified, ChangeKind::Removed)];
    assert_eq!(conflicts(&merged), expected);
    assert_eq!(merged.edits, []);
    let restored = run(&empty, [&base, &empty, &changed], Some(MergeSide::Theirs));
    assert_eq!(apply(empty, &restored), changed);
}
