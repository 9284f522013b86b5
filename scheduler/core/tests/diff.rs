//! The diff of two trees against a comparison path by path.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use tidepool_proto::api::ChangeKind;
use tidepool_proto::tree::TreeNode;
use tidepool_scheduler_core::diff::{TreeDiff, diff, printable};

use crate::common::{Model, Nodes, root};

fn flatten_tree(prefix: &str, model: &Model, out: &mut BTreeMap<String, Model>) {
    if let Model::Dir(_, children) = model {
        for (name, child) in children {
            let path = match prefix {
                "" => format!("{}", *name as char),
                p => format!("{p}/{}", *name as char),
            };
            out.insert(path.clone(), child.clone());
            flatten_tree(&path, child, out);
        }
    }
}

fn expected(a: &Model, b: &Model) -> Vec<(String, ChangeKind)> {
    let (mut x, mut y) = (BTreeMap::new(), BTreeMap::new());
    flatten_tree("", a, &mut x);
    flatten_tree("", b, &mut y);
    let mut paths: Vec<_> = x.keys().chain(y.keys()).collect();
    paths.sort_by_key(|p| p.split('/').map(str::to_owned).collect::<Vec<_>>());
    paths.dedup();
    let mut out = Vec::new();
    for path in paths {
        use Model::{Dir, File, Whiteout};
        let change = match (x.get(path), y.get(path)) {
            (Some(Whiteout), Some(Whiteout)) | (None, None) => continue,
            (_, Some(Whiteout)) => ChangeKind::Removed,
            (Some(Whiteout) | None, _) => ChangeKind::Added,
            (Some(_), None) => ChangeKind::Removed,
            (Some(File(c, m)), Some(File(d, n))) if c == d => match m == n {
                true => continue,
                false => ChangeKind::Metadata,
            },
            (Some(Dir(m, _)), Some(Dir(n, _))) => match m == n {
                true => continue,
                false => ChangeKind::Metadata,
            },
            _ => ChangeKind::Modified,
        };
        out.push((path.clone(), change));
    }
    out
}

/// Returns the diff of two trees, and the number of nodes that it loaded.
fn run(a: &Model, b: &Model, limit: usize) -> (TreeDiff, usize) {
    let nodes = RefCell::new(Nodes::default());
    let x = nodes.borrow_mut().root(a);
    let y = nodes.borrow_mut().root(b);
    let found = diff(&x, &y, limit, |blob| {
        Ok::<TreeNode, !>(nodes.borrow_mut().load(blob))
    })
    .unwrap();
    let loads = nodes.borrow().loads;
    (found, loads)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn diff_lists_every_difference(a in root(2), b in root(2), limit in 0..20usize) {
        let (found, _) = run(&a, &b, usize::MAX);
        let list: Vec<_> = found.changes.iter().map(|c| (c.path.clone(), c.change)).collect();
        prop_assert_eq!(&list, &expected(&a, &b));
        prop_assert!(!found.truncated);
        let (some, _) = run(&a, &b, limit);
        prop_assert_eq!(some.truncated, list.len() > limit);
        prop_assert_eq!(&some.changes[..], &found.changes[..limit.min(list.len())]);
    }

    #[test]
    fn equal_trees_load_no_node(a in root(2)) {
        prop_assert_eq!(run(&a, &a, 10), (TreeDiff::default(), 0));
    }
}

#[test]
fn deep_trees_are_compared() {
    let deep = |mode| {
        (0..20_000).fold(Model::File(1, mode), |m, _| {
            Model::Dir(0, [(b'd', m)].into())
        })
    };
    // Building the model recurses, so the test runs on a thread with a large stack.
    let run = move || {
        let (a, b) = (deep(0), deep(1));
        let (found, loads) = run(&a, &b, 10);
        assert_eq!((found.changes.len(), loads), (1, 40_000));
        std::mem::forget((a, b));
    };
    #[allow(clippy::disallowed_methods)]
    let thread = std::thread::Builder::new().stack_size(512 << 20).spawn(run);
    thread.unwrap().join().unwrap();
}

#[test]
fn unprintable_path_bytes_are_escaped() {
    assert_eq!(printable("a/\u{e9} b".as_bytes()), "a/\u{e9} b");
    assert_eq!(printable(b"a\nb\\c\xff\x7f"), "a\\x0ab\\\\c\\xff\\x7f");
}
