//! e2fsck accepts computed disks, and the kernel reads them as the trees that they were made from.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, IFlags, Mode, Timespec, Timestamps, XattrFlags,
};
use tidepool_fs::capture::{capture_dirty, capture_tree};
use tidepool_fs::ext4::{
    BaseFile, Geometry, Layout, LoadedTree, PIECE_BYTES, Placement, load_tree,
};
use tidepool_fs::{
    CaptureOptions, CapturedTree, IndexNodes, TreeIndex, find_dropped_chunks,
    find_ignorable_changes,
};
use tidepool_proto::TreeId;
use tidepool_store_testing::rng::Rng;

use crate::common::{Chunks, Scratch, capture_all, key, noise};

const SIZES: [u64; 4] = [49 << 20, 129 << 20, 1120 << 20, 21792 << 20];

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A mounted disk, which e2fsck checks before and after.
pub(crate) struct Disk(Scratch);

impl Disk {
    fn mount(size: u64, layout: &Layout, contents: &[u8]) -> Self {
        let this = Self(Scratch::new("ext4"));
        let image = File::create(this.0.join("image")).unwrap();
        image.set_len(size).unwrap();
        layout.write_metadata(&image).unwrap();
        image
            .write_all_at(contents, layout.contents().start)
            .unwrap();
        this.check();
        let paths = [this.0.join("image"), this.0.dir("root")];
        run(Command::new("mount")
            .args(["-t", "ext4", "-o", "loop,noatime,nobarrier"])
            .args(paths));
        this
    }

    pub(crate) fn empty(size: u64) -> Self {
        let this = Self::mount(
            size,
            &Layout::empty(Geometry::new(size).unwrap()).unwrap(),
            &[],
        );
        fs::create_dir(this.upper()).unwrap();
        this
    }

    fn compute(tree: TreeId, size: u64, chunks: &mut Chunks) -> (Self, LoadedTree, Layout) {
        let geometry = Geometry::new(size).unwrap();
        let mut loaded = load_tree(tree, geometry, None, chunks).unwrap();
        let placement = Placement::of_tree(&loaded.index, geometry, chunks).unwrap();
        let layout = placement.encode((1, 0)).unwrap();
        let contents = layout.fetch_contents(layout.contents(), &loaded.index, chunks);
        let this = Self::mount(size, &layout, &contents.unwrap());
        loaded.index = loaded
            .index
            .for_device(this.upper().metadata().unwrap().dev());
        (this, loaded, layout)
    }

    fn check(&self) {
        let report = run(Command::new("e2fsck").arg("-fn").arg(self.0.join("image")));
        // It succeeds after some of its findings.
        assert!(!report.contains("Fix?"), "{report}");
    }

    pub(crate) fn upper(&self) -> PathBuf {
        self.0.join("root/upper")
    }

    pub(crate) fn capture(
        &self,
        previous: Option<&TreeIndex>,
        chunks: &mut Chunks,
    ) -> CapturedTree {
        capture_tree(
            &self.upper(),
            &key(),
            CaptureOptions::SANDBOX,
            previous,
            chunks,
        )
        .unwrap()
    }

    /// Lists all names in the order of their directories.
    fn list(&self) -> String {
        run(Command::new("find")
            .arg(self.upper())
            .args(["-printf", "%P\n"]))
    }

    fn open_device(&self) -> File {
        let found = run(Command::new("findmnt")
            .args(["-no", "SOURCE"])
            .arg(self.0.join("root")));
        File::open(found.trim()).unwrap()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let root = self.0.join("root");
        if !std::thread::panicking() {
            // An unmount writes nothing while another mount namespace has a copy.
            run(Command::new("fsfreeze").arg("--freeze").arg(&root));
            run(Command::new("fsfreeze").arg("--unfreeze").arg(&root));
        }
        let _ = Command::new("umount").arg("-l").arg(root).status();
        if !std::thread::panicking() {
            self.check();
        }
    }
}

pub(crate) struct Random(Rng);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Rng::new(seed, 0))
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    fn bytes(&mut self, bounds: &[usize]) -> Vec<u8> {
        let bound = bounds[self.below(bounds.len())];
        noise(self.0.word(), self.below(bound))
    }

    fn name(&mut self, bounds: &[usize]) -> PathBuf {
        let mut name = self.bytes(bounds);
        name.retain(|byte| ![0, b'/'].contains(byte));
        name.push(b'x');
        OsStr::from_bytes(&name).into()
    }
}

/// Makes one random change. Many do not suit their entry, and fail.
pub(crate) fn change(
    random: &mut Random,
    root: &Path,
    paths: &mut Vec<PathBuf>,
) -> std::io::Result<()> {
    let old = root.join(&paths[random.below(paths.len())]);
    let dir = old.ancestors().find(|dir| dir.is_dir()).unwrap();
    let new = dir.join(random.name(&[8, 70, 255]));
    let set =
        |name: &str, value: &[u8]| rustix::fs::lsetxattr(&old, name, value, XattrFlags::empty());
    match random.below(14) {
        0 | 1 => fs::create_dir(&new)?,
        2 | 3 => {
            File::create_new(&new)?.write_all_at(&random.bytes(&[1, 600, 9000, 600_000]), 0)?
        }
        4 if old.is_file() => {
            let (file, span) = (
                File::options().write(true).open(&old)?,
                1 << (12 + random.below(20)),
            );
            for _ in 0..random.below(12) {
                file.write_all_at(&random.bytes(&[9000]), 5 * random.below(span) as u64)?;
            }
            file.set_len(file.metadata()?.len() + random.below(span) as u64)?;
            for _ in 0..random.below(4) {
                let (at, len) = (random.below(span) as u64, 1 + random.below(50_000));
                match random.below(3) {
                    0 => file.write_all_at(&vec![0; len], at)?,
                    1 => rustix::fs::fallocate(&file, FallocateFlags::empty(), at, len as u64)?,
                    _ => rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, at, len as u64)?,
                }
            }
        }
        5 => symlink(random.name(&[64, 4095]).with_extension("none"), &new)?,
        6 => fs::hard_link(&old, &new)?,
        7 => {
            let kinds = [
                FileType::Fifo,
                FileType::Socket,
                FileType::BlockDevice,
                FileType::CharacterDevice,
            ];
            let (major, minor) = [(0, 0), (240, 3), (4095, 70_000)][random.below(3)];
            rustix::fs::mknodat(
                CWD,
                &new,
                kinds[random.below(4)],
                Mode::RUSR,
                rustix::fs::makedev(major, minor),
            )?;
        }
        8 => {
            for n in 0..random.below(9) {
                let prefix = ["user", "trusted", "security"][random.below(3)];
                set(
                    &format!("{prefix}.é{}", "n".repeat(n)),
                    &random.bytes(&[1, 40, 2000]),
                )?;
            }
        }
        9 => {
            let entries = [1, 2, 4, 8, 16, 32].map(|tag| [tag, 0, 7, 0, 9, 0, 1, 0]);
            let name = ["system.posix_acl_access", "system.posix_acl_default"][random.below(2)];
            set(name, &[&[2, 0, 0, 0], entries.as_flattened()].concat())?;
        }
        10 => {
            lchown(
                &old,
                Some(random.below(1 << 20) as u32),
                Some(random.below(1 << 20) as u32),
            )?;
            let tv_sec = 4 * random.below(1 << 31) as i64 - (1 << 31);
            let time = Timespec {
                tv_sec,
                tv_nsec: 999_999_999,
            };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };
            rustix::fs::utimensat(CWD, &old, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        11 if old.is_file() => {
            let file = File::open(&old)?;
            rustix::fs::fchmod(&file, Mode::from_raw_mode(random.below(0o10000) as u32))?;
            let flag = [IFlags::IMMUTABLE, IFlags::APPEND, IFlags::NODUMP][random.below(3)];
            rustix::fs::ioctl_setflags(&file, rustix::fs::ioctl_getflags(&file)? | flag)?;
        }
        12 => set("trusted.overlay.origin", &[7; 33])?,
        _ => fs::remove_file(&old)?,
    }
    if new.symlink_metadata().is_ok() {
        paths.push(new.strip_prefix(root).unwrap().to_owned());
    }
    Ok(())
}

/// Checks that the help of each known index gives the very disk and index of the store alone.
fn check_known_indexes(tree: TreeId, known: &[&TreeIndex], size: u64, chunks: &mut Chunks) {
    let (dir, geometry) = (Scratch::new("known"), Geometry::new(size).unwrap());
    let mut compute = |known| {
        let _ = fs::remove_file(dir.join("base"));
        let file = File::create_new(dir.join("base")).unwrap();
        let index = load_tree(tree, geometry, known, chunks).unwrap().index;
        let placement = Placement::of_tree(&index, geometry, chunks).unwrap();
        let layout = match known {
            Some(_) => placement.encode_into((1, 0), &file),
            None => placement.encode((1, 0)),
        };
        BaseFile::create(file, &layout.unwrap()).unwrap();
        let all = capture_all(dir.path(), None, &mut Chunks::default()).index;
        let children = all.root_node().as_root().unwrap().1.cloned().unwrap();
        let mut node = IndexNodes::new([&all]).find(&children).unwrap();
        let numbers = 0..=geometry.count_inodes().min(100_000);
        let mut paths = Vec::from_iter(numbers.map(|ino| index.paths_of(ino)));
        paths.iter_mut().for_each(|paths| paths.sort());
        let totals = (index.files(), index.bytes(), index.directories());
        (node.entries.remove(0).kind, paths, totals)
    };
    let alone = compute(None);
    for index in known {
        assert!(compute(Some(index)) == alone, "{index:?}");
    }
}

fn check_seed(seed: u64) {
    let (random, chunks) = (&mut Random::new(seed), &mut Chunks::default());
    let (size, mut paths) = (SIZES[seed as usize % SIZES.len()], vec![PathBuf::new()]);
    let original = Disk::empty(size);
    let changes = (0..800).filter(|_| change(random, &original.upper(), &mut paths).is_ok());
    assert!(changes.count() > 400, "seed {seed}");
    let before = original.capture(None, chunks);
    let (
        copy,
        LoadedTree {
            index, renumbered, ..
        },
        layout,
    ) = Disk::compute(before.tree, size, chunks);
    assert_eq!(copy.capture(None, chunks).tree, before.tree, "seed {seed}");
    assert_eq!(
        (index.bytes(), index.files(), renumbered),
        (before.bytes, before.files, 0)
    );
    assert!(copy.list() == original.list(), "seed {seed}");

    let find_changed = || layout.stamps.find_changed(&copy.open_device()).unwrap();
    assert_eq!(find_changed(), []);
    for _ in 0..100 {
        let _ = change(random, &copy.upper(), &mut paths);
    }
    let after = capture_dirty(
        &copy.upper(),
        &key(),
        CaptureOptions::SANDBOX,
        &index,
        &find_changed(),
        chunks,
    )
    .unwrap();
    assert_eq!(after.full_walk, None, "seed {seed}");
    assert_eq!(
        after.tree,
        copy.capture(Some(&index), chunks).tree,
        "seed {seed}"
    );
    for known in [&before.index, &after.index] {
        let loaded = load_tree(
            before.tree,
            Geometry::new(size).unwrap(),
            Some(known),
            chunks,
        );
        let index = loaded.unwrap().index.for_device(index.dev());
        let (upper, options) = (copy.upper(), CaptureOptions::SANDBOX);
        let again = capture_dirty(&upper, &key(), options, &index, &find_changed(), chunks);
        let again = again.unwrap();
        assert_eq!(
            (again.tree, again.files, again.bytes, again.full_walk),
            (after.tree, after.files, after.bytes, None),
            "seed {seed}"
        );
    }
    for tree in [before.tree, after.tree] {
        check_known_indexes(tree, &[&before.index, &index, &after.index], size, chunks);
    }
    let dropped = find_dropped_chunks(&index, &after.index, chunks).unwrap();
    let kept = tidepool_fs::walk_chunks(chunks, after.tree).unwrap();
    assert!(
        layout
            .chunks()
            .all(|name| kept.contains(name) || dropped.contains(name))
    );
}

#[test]
fn disks_of_random_trees_are_sound_and_give_the_same_trees() {
    (0..4).for_each(check_seed);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn disks_of_many_random_trees_are_sound_and_give_the_same_trees() {
    (4..60).for_each(check_seed);
}

#[test]
fn flags_set_through_an_overlay_come_back_and_can_be_cleared() {
    let run_on_overlay = |disk: &Disk, script: &str| {
        let mount = "mkdir -p lower work merged
            mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay merged";
        run(Command::new("unshare")
            .args(["--mount", "sh", "-ec"])
            .arg(format!("{mount}; cd merged; {script}"))
            .current_dir(disk.0.join("root")))
    };
    let (original, chunks) = (Disk::empty(SIZES[0]), &mut Chunks::default());
    let set = "mkdir d; touch i a both; chattr +i i d; chattr +a a; chattr +aid both";
    let list = "lsattr -d i a both d";
    let flags = run_on_overlay(&original, &format!("{set}; {list}"));
    let tree = original.capture(None, chunks).tree;
    let (copy, ..) = Disk::compute(tree, SIZES[0], chunks);
    assert_eq!(copy.capture(None, chunks).tree, tree);
    assert_eq!(run_on_overlay(&copy, list), flags);
    run_on_overlay(&copy, "chattr -ai i a both d; rm -r i a both d");
}

#[test]
fn many_directories_load_alike_on_two_threads_and_from_a_known_index() {
    let (original, chunks) = (Disk::empty(SIZES[1]), &mut Chunks::default());
    for n in 0..600 {
        let dir = original.upper().join(n.to_string());
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("file"), n.to_string()).unwrap();
    }
    let captured = original.capture(None, chunks);
    let (copy, ..) = Disk::compute(captured.tree, SIZES[1], chunks);
    assert_eq!(copy.capture(None, chunks).tree, captured.tree);
    check_known_indexes(captured.tree, &[&captured.index], SIZES[1], chunks);
}

#[test]
fn unchanged_directories_load_alike_after_moves_links_and_reused_numbers() {
    let (disk, chunks) = (Disk::empty(SIZES[2]), &mut Chunks::default());
    let steps = [
        "for d in a a/x b b/x c d e f g h; do mkdir $d; seq 9 | split -l1 - $d/; done",
        "mv a b/x/moved; mv b/x/moved/x a; chmod 700 c; mknod whiteout c 0 0",
        "ln d/aa e/link; rm f/aa; ln -s nothing f/link; mv f/link b/x",
        "rm -r b d; mkdir b; seq 40 | split -l1 - b/",
        "for d in $(seq 40); do mkdir ../$d; mv ../$d .; echo $d >$d/far; done",
    ];
    let indexes = steps.map(|step| {
        run(Command::new("sh")
            .args(["-ec", step])
            .current_dir(disk.upper()));
        disk.capture(None, chunks).index
    });
    for index in &indexes {
        check_known_indexes(index.tree(), &indexes.each_ref(), SIZES[2], chunks);
    }
    let (last, smaller) = (&indexes[4], Geometry::new(SIZES[0]).unwrap());
    assert!(
        load_tree(last.tree(), smaller, None, chunks)
            .unwrap()
            .renumbered
            > 0
    );
    check_known_indexes(last.tree(), &[last], SIZES[0], chunks);
}

#[test]
fn directory_that_a_tree_names_twice_gets_new_numbers_despite_a_known_index() {
    use tidepool_fs::ChunkSink;
    use tidepool_proto::{recipe::BlobRef, tree::TreeNode};
    let (disk, chunks) = (Disk::empty(SIZES[0]), &mut Chunks::default());
    fs::create_dir(disk.upper().join("a")).unwrap();
    fs::write(disk.upper().join("a/file"), "text").unwrap();
    let known = disk.capture(None, chunks).index;
    let root = known.root_node();
    let (meta, top) = root.as_root().unwrap();
    let mut top = IndexNodes::new([&known]).find(top.unwrap()).unwrap();
    top.entries.push(top.entries[0].clone());
    top.entries[1].name = b"b".into();
    let mut store = |node: TreeNode| {
        let bytes = node.encode();
        let (name, len) = (key().name(&bytes), bytes.len() as u64);
        chunks.chunk(name, &bytes, &[]).unwrap();
        let chunks = vec![name];
        BlobRef { len, chunks }
    };
    let root = TreeNode::root(meta.clone(), Some(store(top)));
    let tree = TreeId(store(root).chunks[0].0);
    assert_eq!(Disk::compute(tree, SIZES[0], chunks).1.renumbered, 2);
    check_known_indexes(tree, &[&known], SIZES[0], chunks);
}

#[test]
fn deep_trees_of_names_and_extents_and_shared_attributes_are_sound() {
    let (original, chunks) = (Disk::empty(SIZES[1]), &mut Chunks::default());
    let sparse = File::create(original.upper().join("sparse")).unwrap();
    for n in 0..1500 {
        sparse.write_all_at(b"x", n << 14).unwrap();
    }
    for n in 0..8000 {
        let file = File::create(original.upper().join(format!("{n:0255}"))).unwrap();
        if n < 1100 {
            rustix::fs::fsetxattr(file, "user.same", &[1; 200], XattrFlags::empty()).unwrap();
        }
    }
    let tree = original.capture(None, chunks).tree;
    let (copy, ..) = Disk::compute(tree, SIZES[1], chunks);
    assert_eq!(copy.capture(None, chunks).tree, tree);
    assert!(copy.list() == original.list());
    let refused = load_tree(tree, Geometry::new(SIZES[0]).unwrap(), None, chunks)
        .err()
        .unwrap();
    assert!(
        refused.to_string().contains("inodes of their disk"),
        "{refused}"
    );
}

#[test]
fn reserved_space_stays_allocated_without_contents_and_holes_stay_holes() {
    let (original, chunks) = (Disk::empty(SIZES[2]), &mut Chunks::default());
    let run_in = |disk: &Disk, script: &str| {
        run(Command::new("sh")
            .args(["-ec", script])
            .current_dir(disk.upper()))
    };
    let files = "fallocate -l 300M long; head -c 1M /dev/zero >zeros; ln zeros link
        echo short >log; fallocate -n -l 2M log; touch empty; fallocate -n -o 1M -l 8K empty
        truncate -s 1G holes; fallocate -o 5M -l 64K holes
        printf x | dd of=holes bs=4K seek=1281 conv=notrunc status=none";
    run_in(&original, files);
    let before = original.capture(None, chunks);
    let (copy, _, layout) = Disk::compute(before.tree, SIZES[2], chunks);
    assert_eq!(layout.contents().end - layout.contents().start, 2 * 4096);
    assert_eq!(copy.capture(None, chunks).tree, before.tree);
    let blocks = run_in(&copy, "stat -c %b long zeros log empty holes | xargs");
    assert_eq!(blocks, "614400 2048 4096 16 128\n");
    let fill = "fallocate -l 2G filler || cat /dev/zero >>filler || true
        dd if=/dev/urandom of=zeros bs=4K count=256 conv=notrunc,fsync status=none
        head -c 1M /dev/urandom >>log";
    run_in(&copy, fill);

    run_in(
        &original,
        "touch -r log ../time; fallocate -n -l 3M log; touch -r ../time log",
    );
    let after = original.capture(Some(&before.index), chunks);
    assert!(find_ignorable_changes(&before.index, &after.index, &|_, _| false).is_none());
}

#[test]
fn file_with_too_many_reserved_ranges_keeps_the_longest() {
    use tidepool_proto::tree::MAX_RESERVED;
    let (original, chunks) = (Disk::empty(SIZES[2]), &mut Chunks::default());
    let (file, last) = (
        File::create(original.upper().join("f")).unwrap(),
        MAX_RESERVED as u64,
    );
    for n in 0..=last {
        let len = if n == last { 8192 } else { 4096 };
        rustix::fs::fallocate(&file, FallocateFlags::empty(), n << 30, len).unwrap();
    }
    let root = original.capture(None, chunks).index.root_node();
    let node = tidepool_fs::load_node(chunks, root.as_root().unwrap().1.unwrap()).unwrap();
    let reserved = node.entries[0].meta.reserved();
    assert_eq!(
        (reserved.len(), reserved[MAX_RESERVED - 1].len()),
        (MAX_RESERVED, 2)
    );
}

#[test]
fn disk_has_the_inodes_that_mkfs_gave_earlier_releases() {
    let dir = Scratch::new("mkfs");
    for size in SIZES.into_iter().chain([131 << 20, 304 << 20, 4384 << 20]) {
        File::create(dir.join("image"))
            .unwrap()
            .set_len(size)
            .unwrap();
        let asked = size / 8192 + size.div_ceil(128 << 20).max(8) * 16;
        let options = format!("-F -n -b 4096 -I 256 -O ^has_journal,^resize_inode -N {asked}");
        let report = run(Command::new("mkfs.ext4")
            .env("LC_ALL", "C")
            .args(options.split(' '))
            .arg(dir.join("image")));
        let inodes = Geometry::new(size).unwrap().count_inodes();
        assert!(
            report.contains(&format!(" {inodes} inodes")),
            "{inodes}: {report}"
        );
    }
}

#[test]
fn tree_without_identities_gets_some_and_they_are_no_change() {
    let (dir, chunks) = (Scratch::new("old"), &mut Chunks::default());
    fs::write(dir.dir("d").join("f"), "text").unwrap();
    let tree = capture_all(dir.path(), None, chunks).tree;
    let (copy, loaded, _) = Disk::compute(tree, SIZES[0], chunks);
    assert!(loaded.lacks_numbers);
    assert_eq!(capture_all(&copy.upper(), None, chunks).tree, tree);
    let next = capture_dirty(
        &copy.upper(),
        &key(),
        CaptureOptions::SANDBOX,
        &loaded.index,
        &[],
        chunks,
    )
    .unwrap();
    assert_eq!(next.tree, copy.capture(None, chunks).tree);
    assert!(find_ignorable_changes(&loaded.index, &next.index, &|_, _| false).is_some());
}

#[test]
fn base_gets_the_same_bytes_piece_by_piece() {
    let (dir, chunks) = (Scratch::new("base"), &mut Chunks::default());
    let random = &mut Random::new(1);
    for n in 0..200 {
        fs::write(
            dir.join(&n.to_string()),
            random.bytes(&[500, 500, 9000, 200_000]),
        )
        .unwrap();
    }
    let (tree, geometry) = (
        capture_all(dir.path(), None, chunks).tree,
        Geometry::new(SIZES[0]).unwrap(),
    );
    let index = load_tree(tree, geometry, None, chunks).unwrap().index;
    let placement = Placement::of_tree(&index, geometry, chunks).unwrap();
    let file = File::create_new(dir.join("base")).unwrap();
    let layout = placement.encode_into((0, 0), &file).unwrap();
    BaseFile::create(file.try_clone().unwrap(), &layout).unwrap();
    let base = BaseFile::open(file).unwrap();
    base.fetch(0..u64::MAX, &mut Chunks::default()).unwrap_err();
    let all = Vec::from_iter(0..base.count_pieces());
    assert_eq!(base.list_missing(0..u64::MAX).unwrap(), all);
    let needy = base
        .list_needy(&base.list_chunks(5).unwrap().into_iter().collect())
        .unwrap();
    // The largest chunk may reach beyond either end of the piece.
    let most = 1 + 2 * (64u64 << 10).div_ceil(PIECE_BYTES) as usize;
    assert!(needy.contains(&5) && needy.len() <= most, "{needy:?}");
    while !base.list_missing(0..u64::MAX).unwrap().is_empty() {
        let first = all[random.below(all.len())];
        base.fetch(first..first + random.below(4) as u64, chunks)
            .unwrap();
    }
    let whole = layout
        .fetch_contents(layout.contents(), &index, chunks)
        .unwrap();
    let mut found = vec![0; whole.len()];
    base.file()
        .read_exact_at(&mut found, layout.contents().start)
        .unwrap();
    assert!(found == whole);
}

#[test]
fn times_that_an_earlier_release_kept_for_a_changed_file_are_dropped() {
    use tidepool_proto::tree::TreeNode;
    let (dir, chunks) = (Scratch::new("stale"), &mut Chunks::default());
    fs::write(dir.join("f"), "old").unwrap();
    let captured = capture_tree(dir.path(), &key(), CaptureOptions::SANDBOX, None, chunks);
    let root = captured.unwrap().index.root_node();
    let mut bytes =
        tidepool_fs::load_blob(chunks, root.as_root().unwrap().1.unwrap(), 4096).unwrap();
    let decode = |bytes: &[u8]| TreeNode::decode(bytes).unwrap().entries.remove(0).meta;
    assert!(decode(&bytes).times().is_some());
    bytes.truncate(bytes.len() - 3);
    bytes.extend(b"new");
    assert_eq!(
        (decode(&bytes).times(), decode(&bytes).xattrs),
        (None, Vec::new())
    );
}
