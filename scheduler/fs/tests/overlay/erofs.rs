//! The kernel reads both forms of an image as the tree that they were made from, with equal inode
//! numbers.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, lchown, symlink};
use std::path::Path;
use std::process::Command;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, makedev, mknodat, setxattr};
use tidepool_fs::capture::capture_tree;
use tidepool_fs::erofs::{ContentTarget, ImageTree, write_contents, write_metadata, write_whole};
use tidepool_fs::restore::verify_tree;
use tidepool_fs::{CaptureOptions, TreeKind};

use super::Overlay;
use crate::common::{Chunks, Scratch, key, noise};

/// Checkpoints hold such numbers. If this list has to change, the change is wrong.
const NUMBERS: [(&str, u64); 12] = [
    ("", 36),
    ("attributes", 128),
    ("copy", 230),
    ("dir", 236),
    ("dir/deep/link", 249),
    ("empty", 244),
    ("large", 249),
    ("long-link", 256),
    ("many/000-with-a-name-of-some-length", 280),
    ("many/299-with-a-name-of-some-length", 2468),
    ("null", 263),
    ("sparse", 270),
];

fn make_sample(root: &Path) {
    let at = |name: &str| root.join(name);
    for dir in ["dir/deep", "many", "nothing"] {
        fs::create_dir_all(at(dir)).unwrap();
    }
    // The first sorts before `.`.
    for (name, len) in [("+", 1), ("empty", 0), ("attributes", 900), ("copy", 900)] {
        fs::write(at(name), noise(1, len)).unwrap();
    }
    fs::write(at("large"), noise(2, 3 << 20)).unwrap();
    fs::hard_link(at("large"), at("dir/deep/link")).unwrap();
    for n in 0..300 {
        let name = format!("many/{n:03}-with-a-name-of-some-length");
        fs::write(at(&name), noise(n, n as usize * 7)).unwrap();
    }
    let sparse = File::create(at("sparse")).unwrap();
    sparse.write_all_at(b"middle", 1 << 20).unwrap();
    sparse.set_len(2 << 20).unwrap();
    symlink("dir/deep", at("short-link")).unwrap();
    symlink("x/".repeat(2040), at("long-link")).unwrap();
    for (name, kind, device) in [
        ("null", FileType::CharacterDevice, makedev(1, 3)),
        ("disk", FileType::BlockDevice, makedev(259, 70_000)),
        ("fifo", FileType::Fifo, 0),
        ("socket", FileType::Socket, 0),
    ] {
        mknodat(CWD, at(name), kind, Mode::RUSR, device).unwrap();
    }
    lchown(at("attributes"), Some(70_000), Some(5)).unwrap();
    // A version, then tag, permissions and id of the owner, user 9, the group, the mask and others.
    let acl = [
        2u32, 0x7_0001, !0, 0x4_0002, 9, 0x4_0004, !0, 0x4_0010, !0, 0x20, !0,
    ];
    let acl = acl.map(u32::to_le_bytes).concat();
    let net_raw = [0x0200_0001u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes);
    for (file, name, value) in [
        ("attributes", "user.long", &noise(3, 3001)[..]),
        ("attributes", "security.capability", &net_raw.concat()),
        ("attributes", "system.posix_acl_access", &acl),
        ("dir", "system.posix_acl_default", &acl),
        ("empty", "trusted.note", b""),
    ] {
        setxattr(at(file), name, value, XattrFlags::empty()).unwrap();
    }
}

fn mount(scratch: &Scratch, name: &str, arguments: &[&str]) -> Overlay {
    let at = scratch.dir(&format!("{name}-mounted"));
    let mut mount = Command::new("mount");
    mount.current_dir(scratch.path()).args(arguments).arg(&at);
    assert!(mount.status().unwrap().success(), "{arguments:?}");
    Overlay(at)
}

fn fill_contents(tree: &ImageTree, dir: &Path, chunks: &mut Chunks) {
    for content in tree.contents() {
        let file = &File::create(dir.join(content.name.to_string())).unwrap();
        file.set_len(content.content.len()).unwrap();
        let target = ContentTarget {
            content,
            file,
            offset: 0,
        };
        write_contents(tree, &[target], chunks).unwrap();
    }
}

#[test]
fn both_forms_show_the_tree_with_the_pinned_numbers() {
    let (scratch, mut chunks) = (Scratch::new("erofs"), Chunks::default());
    make_sample(&scratch.dir("sample"));
    let options = CaptureOptions {
        kind: TreeKind::Image,
        ..CaptureOptions::default()
    };
    let captured = capture_tree(&scratch.join("sample"), &key(), options, None, &mut chunks);
    let id = captured.unwrap().tree;
    let tree = ImageTree::load(id, &mut chunks).unwrap();
    // One request for the root, and one for each level of directories.
    assert_eq!(chunks.gets, 4);
    let create = |name: &str| File::create(scratch.join(name)).unwrap();
    write_metadata(&tree, &create("metadata")).unwrap();
    write_whole(&tree, &create("whole"), &mut chunks).unwrap();
    fill_contents(&tree, &scratch.dir("contents"), &mut chunks);

    let [whole, metadata] =
        ["whole", "metadata"].map(|name| mount(&scratch, name, &["-terofs", "-oloop,ro", name]));
    let layers = "-olowerdir=metadata-mounted::contents,metacopy=on";
    let joined = mount(&scratch, "joined", &["-toverlay", layers, "overlay"]);
    for form in [&whole, &joined] {
        verify_tree(&form.0, &key(), TreeKind::Image, id).unwrap();
    }
    for form in [&whole, &metadata] {
        let stat = |name: &str| form.join(name).symlink_metadata().unwrap();
        assert_eq!(NUMBERS.map(|(name, _)| (name, stat(name).ino())), NUMBERS);
        assert_eq!(["", "dir", "large"].map(|n| stat(n).nlink()), [5, 3, 2]);
    }
}

/// The stored machine of a microVM runs only on the very bytes that it had.
#[test]
fn whole_form_has_the_pinned_bytes() {
    let (scratch, mut chunks) = (Scratch::new("erofs"), Chunks::default());
    let make = "mkdir -p d/e; seq 9999 >d/large; cp d/large copy; seq 2000 >other; echo x >small; ln small d/hard
        ln -s small link; chmod -R 755 .; find . -exec touch -hd @1000000000 {} +";
    let made = Command::new("sh")
        .args(["-ec", make])
        .current_dir(scratch.dir("sample"))
        .status();
    assert!(made.unwrap().success());
    let options = CaptureOptions {
        kind: TreeKind::Image,
        ..CaptureOptions::default()
    };
    let captured = capture_tree(&scratch.join("sample"), &key(), options, None, &mut chunks);
    let tree = ImageTree::load(captured.unwrap().tree, &mut chunks).unwrap();
    write_whole(
        &tree,
        &File::create(scratch.join("whole")).unwrap(),
        &mut chunks,
    )
    .unwrap();
    let digest = blake3::hash(&fs::read(scratch.join("whole")).unwrap());
    assert_eq!(&digest.to_hex()[..16], "d0f9308206106c5d");
}
