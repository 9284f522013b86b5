//! Edits of a merge on a directory. Needs root.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use tidepool_fs::restore::{apply_edits, fetch_contents};
use tidepool_fs::{load_node, load_root};
use tidepool_proto::tree::{Meta, TreeNode};
use tidepool_scheduler_core::merge::{Merge, Roots, Versions, merge};

use crate::common::{Chunks, Scratch, capture_all, noise};

/// The host's ids of the sandbox.
const IDS: std::ops::Range<u32> = 1 << 20..(1 << 20) + 65536;

/// Merges the changes from directory `base` to `theirs` into an unchanged sandbox.
fn merge_dirs(scratch: &Scratch, chunks: &mut Chunks) -> Merge {
    let [base, theirs] = ["base", "theirs"].map(|dir| {
        let tree = capture_all(&scratch.join(dir), None, chunks).tree;
        load_root(chunks, tree).unwrap()
    });
    let image = TreeNode::root(Meta::default(), None);
    let uppers = Versions {
        base: &base,
        ours: &base,
        theirs: &theirs,
    };
    merge(&image, uppers, Roots::One, None, |blob| {
        load_node(chunks, blob)
    })
    .unwrap()
}

#[test]
fn edits_make_a_directory_like_the_merged_one() {
    let scratch = Scratch::new("edits");
    let mut chunks = Chunks::default();
    // The sandbox has the files of `base`, with other owners.
    for dir in ["base", "theirs", "ours"] {
        let dir = scratch.dir(dir);
        for sub in ["gone/deep", "kept", "replaced"] {
            fs::create_dir_all(dir.join(sub)).unwrap();
        }
        for file in [
            "gone/deep/a",
            "kept/a",
            "kept/old",
            "kept/same",
            "replaced/a",
        ] {
            fs::write(dir.join(file), file).unwrap();
        }
    }
    let (ours, theirs) = (scratch.join("ours"), scratch.join("theirs"));
    fs::remove_dir_all(theirs.join("gone")).unwrap();
    fs::remove_dir_all(theirs.join("replaced")).unwrap();
    symlink("/etc", theirs.join("replaced")).unwrap();
    fs::write(theirs.join("kept/a"), noise(1, 300_000)).unwrap();
    fs::set_permissions(theirs.join("kept/old"), Permissions::from_mode(0o4750)).unwrap();
    fs::hard_link(theirs.join("kept/same"), theirs.join("kept/link")).unwrap();
    fs::create_dir_all(theirs.join("new/deep")).unwrap();
    fs::write(theirs.join("new/deep/file"), b"").unwrap();
    std::os::unix::fs::chown(theirs.join("new"), Some(1000), Some(7)).unwrap();

    let merge = merge_dirs(&scratch, &mut chunks);
    fetch_contents(&merge.edits, &mut chunks).unwrap();
    let kept = fs::metadata(ours.join("kept/old")).unwrap().ino();
    apply_edits(&ours, &IDS, &merge, &mut chunks).unwrap();

    assert!(!ours.join("gone").exists());
    assert_eq!(
        fs::read_link(ours.join("replaced")).unwrap().as_os_str(),
        "/etc"
    );
    assert_eq!(fs::read(ours.join("kept/a")).unwrap(), noise(1, 300_000));
    let old = fs::metadata(ours.join("kept/old")).unwrap();
    assert_eq!(
        (old.ino(), old.mode() & 0o7777, old.uid()),
        (kept, 0o4750, IDS.start)
    );
    let [same, link] = ["same", "link"].map(|n| fs::metadata(ours.join("kept").join(n)).unwrap());
    assert_eq!((same.ino(), same.nlink()), (link.ino(), 2));
    let new = fs::metadata(ours.join("new")).unwrap();
    assert_eq!((new.uid(), new.gid()), (IDS.start + 1000, IDS.start + 7));
    let [made, wanted] = [&ours, &theirs].map(|dir| fs::metadata(dir.join("new/deep/file")));
    assert_eq!(
        made.unwrap().modified().unwrap(),
        wanted.unwrap().modified().unwrap()
    );
}

#[test]
fn edits_follow_no_link_out_of_the_directory() {
    let scratch = Scratch::new("escape");
    let mut chunks = Chunks::default();
    for dir in ["base/d", "theirs/d", "ours", "outside"] {
        scratch.dir(dir);
    }
    fs::write(scratch.join("theirs/d/file"), b"escaped").unwrap();
    let merge = merge_dirs(&scratch, &mut chunks);
    symlink(scratch.join("outside"), scratch.join("ours/d")).unwrap();
    let applied = apply_edits(&scratch.join("ours"), &IDS, &merge, &mut chunks);
    let refused = applied.unwrap_err().to_string();
    assert!(refused.contains("Too many levels of symbolic"), "{refused}");
    assert_eq!(fs::read_dir(scratch.join("outside")).unwrap().count(), 0);
}
