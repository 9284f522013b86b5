//! Layers as real tools write them. An import and a pull must make the same tree of them.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use proptest::prelude::*;
use tar::EntryType;
use tidepool_fs::images::{
    ImageError, ImportLimits, ImportOptions, Imported, detect, import_with, stack_layers,
    store_layer,
};
use tidepool_proto::TreeId;
use tidepool_proto::api::ImageKind;

use super::{Tar, gzip, import_image, root_tar, write_layout};
use crate::common::{Chunks, Scratch, key, noise};

fn compute_digest(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    format!("sha256:{}", hex::encode(hash))
}

fn pull(layers: &[Vec<u8>], chunks: &mut Chunks) -> Result<(TreeId, u64, u64), ImageError> {
    let (limits, mut trees) = (ImportLimits::default(), Vec::new());
    for layer in layers {
        let diff_id = compute_digest(layer);
        trees.push(store_layer(&gzip(layer)[..], &diff_id, &key(), limits, chunks)?.tree);
    }
    let stacked = stack_layers(&trees, &key(), limits, chunks, &mut Chunks::default())?;
    Ok((stacked.tree, stacked.bytes, stacked.files))
}

/// Imports layers, and checks that a pull ends alike. Returns the unpacked root.
fn import_and_pull(scratch: &Scratch, layers: &[Vec<u8>]) -> Option<(PathBuf, Imported)> {
    let (layout, dest) = (scratch.dir("layout"), scratch.join("root"));
    let layout = write_layout(&layout, layers, "{}");
    let imported = import_image(&layout, &dest, &mut Chunks::default());
    let pulled = pull(layers, &mut Chunks::default());
    let summary = imported.as_ref().ok().map(|i| (i.tree, i.bytes, i.files));
    assert_eq!(
        summary,
        pulled.as_ref().ok().copied(),
        "{pulled:?} {:?}",
        imported.as_ref().err()
    );
    Some((dest, imported.ok()?))
}

impl Tar {
    fn symlink(self, path: &str, target: &str) -> Self {
        self.raw(path, EntryType::Symlink, target, b"")
    }
}

#[test]
fn odd_entries_of_layers_give_the_root_that_an_engine_gives() {
    let scratch = Scratch::new("oddlayers");
    let outside = scratch.dir("outside");
    let second = Tar::new()
        .dir("/")
        .file("/bin/new", b"through a link")
        .file("bin/.wh.tool", b"")
        .raw("dev/null", EntryType::Char, "", b"")
        .raw("dev/same", EntryType::Link, "dev/null", b"")
        .raw("pipe", EntryType::Block, "", b"")
        .symlink("up", "../../..")
        .file("up/top", b"at the root")
        .symlink("out", outside.to_str().unwrap())
        .file("out/file", b"inside")
        .symlink("lib", "/usr")
        .pax(&[("uid", b"100000")])
        .file("foreign", b"");
    // The directory hides the link, and its marks leave the link's target alone.
    let third = Tar::new().dir("lib").dir("lib/bin");
    let mut third = third
        .file("lib/bin/.wh..wh..opq", b"")
        .file("last", b"x")
        .bytes();
    // umoci writes neither the last padding nor the end mark.
    third.truncate(third.len() - 1024 - 511);
    let (root, imported) = import_and_pull(&scratch, &[root_tar(), second.bytes(), third]).unwrap();

    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    assert_eq!(read("usr/bin/new"), "through a link");
    assert_eq!(
        (read("top"), read("last")),
        ("at the root".into(), "x".into())
    );
    assert_eq!(read(&format!(".{}/file", outside.display())), "inside");
    assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
    assert!(root.join("bin").is_symlink() && !root.join("lib").is_symlink());
    assert!(root.join("usr/bin/same").exists());
    for gone in ["usr/bin/tool", "dev/null", "dev/same", "pipe"] {
        assert!(!root.join(gone).exists(), "{gone}");
    }
    assert_eq!(root.join("foreign").metadata().unwrap().uid(), 65_534);
    let notes = imported.notes.join("\n");
    assert!(notes.contains("dev/null and 2 more: a device"), "{notes}");
    assert!(notes.contains("foreign: owner 100000 became"), "{notes}");
}

#[test]
fn stacking_reads_no_content_and_a_wrong_digest_is_refused() {
    let mut chunks = Chunks::default();
    let many = (0..5000).fold(Tar::new(), |tar, n| {
        tar.file(&format!("d{}/{n}", n % 7), b"x")
    });
    let layer = many.file("large", &noise(1, 4 << 20)).bytes();
    let (_, bytes, files) = pull(std::slice::from_ref(&layer), &mut chunks).unwrap();
    assert_eq!((bytes, files), (5000 + (4 << 20), 5001));
    let read: usize = chunks.read.iter().map(|name| chunks.map[name].len()).sum();
    assert!(read < 1 << 19, "{read}");

    let (other, limits) = (compute_digest(b"other"), ImportLimits::default());
    let refusal = store_layer(&layer[..], &other, &key(), limits, &mut chunks).unwrap_err();
    assert!(refusal.to_string().contains("does not match"), "{refusal}");
}

#[test]
fn root_tar_may_have_devices_absolute_paths_and_any_compression() {
    let scratch = Scratch::new("roottar");
    let tar = Tar::new()
        .dir("/")
        .dir("/usr/bin")
        .symlink("/bin", "usr/bin");
    let tar = tar
        .file("/bin/tool", b"x")
        .raw("/dev/null", EntryType::Char, "", b"")
        .bytes();
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&tar).unwrap();
    std::fs::write(scratch.join("a.bz2"), bzip2.finish().unwrap()).unwrap();
    std::fs::write(scratch.join("a"), tar).unwrap();
    let xz = std::process::Command::new("xz")
        .arg("-k")
        .arg(scratch.join("a"))
        .status();
    assert!(xz.expect("xz is installed").success());
    for name in ["a", "a.bz2", "a.xz"] {
        let dest = scratch.join(&format!("{name}.d"));
        let imported = import_image(&scratch.join(name), &dest, &mut Chunks::default()).unwrap();
        assert_eq!(std::fs::read(dest.join("usr/bin/tool")).unwrap(), b"x");
        assert_eq!(imported.notes, ["dev/null: a device, left out"]);
    }
}

#[test]
fn saved_archive_gives_the_selected_image_or_names_the_choices() {
    let scratch = Scratch::new("saved");
    let [old, new] = [b"old", b"new"].map(|text| Tar::new().file("version", text).bytes());
    let configure = |architecture: &str, layers: &[&[u8]]| {
        let ids = Vec::from_iter(layers.iter().map(|layer| compute_digest(layer)));
        let (config, rootfs) = (
            serde_json::json!({"Cmd": ["run"]}),
            serde_json::json!({"diff_ids": ids}),
        );
        serde_json::json!({"architecture": architecture, "config": config, "rootfs": rootfs})
            .to_string()
    };
    let list = r#"[
        {"Config": "1.json", "RepoTags": ["example.org/app:1"], "Layers": ["a/layer.tar"]},
        {"Config": "2.json", "RepoTags": ["app:2"], "Layers": ["b/layer.tar", "c/layer.tar"]},
        {"Config": "3.json", "RepoTags": ["app:other"], "Layers": ["a/layer.tar"]},
        {"Config": "1.json", "RepoTags": ["app:damaged"], "Layers": ["c/layer.tar"]}]"#;
    let archive = Tar::new()
        .file("a/layer.tar", &old)
        .symlink("b/layer.tar", "../a/layer.tar")
        .file("c/layer.tar", &new)
        .file("1.json", configure("", &[&old]).as_bytes())
        .file("2.json", configure("", &[&old, &new]).as_bytes())
        .file("3.json", configure("s390x", &[&old]).as_bytes())
        .file("manifest.json", list.as_bytes());
    let (source, dest) = (scratch.join("saved.tgz"), scratch.join("root"));
    std::fs::write(&source, gzip(&archive.bytes())).unwrap();
    assert_eq!(detect(&source).unwrap(), ImageKind::DockerArchive);

    for (name, select, platform, expected) in [
        ("app:1", None, None, "old run"),
        ("app:1", Some("2"), None, "new run"),
        ("mine", None, None, "4 images: example.org/app:1, app:2,"),
        ("mine", Some("3"), None, "does not name one of its images"),
        ("app:other", None, None, "is for linux/s390x, not for"),
        ("app:other", None, Some("linux/s390x"), "old run"),
        ("app:damaged", None, None, "does not match its digest"),
    ] {
        let options = ImportOptions {
            name: name.into(),
            select: select.map(String::from),
            platform: platform.map(String::from),
            ..ImportOptions::default()
        };
        let mut chunks = Chunks::default();
        let said = match import_with(
            &source,
            &dest,
            &key(),
            &options,
            &mut chunks,
            &mut |_, _, _| {},
        ) {
            Ok(imported) => {
                let version = std::fs::read_to_string(dest.join("version")).unwrap();
                std::fs::remove_dir_all(&dest).unwrap();
                format!("{version} {}", imported.config.cmd[0])
            }
            Err(e) => e.to_string(),
        };
        assert!(said.contains(expected), "{name} {select:?}: {said}");
    }
}

/// Paths of so few names that entries often meet.
fn generate_path() -> impl Strategy<Value = String> {
    let names = prop::collection::vec(prop::sample::select(&["a", "b", "a.b"][..]), 1..=2);
    names.prop_map(|names| names.join("/"))
}

fn build_layer(entries: &[(u8, String, String)]) -> Vec<u8> {
    let add = |tar: Tar, (kind, path, other): &(u8, String, String)| match kind {
        0..3 => tar.dir(path),
        3..5 => tar.file(path, other.as_bytes()),
        5 => tar.file(&format!("{path}/{other}"), &noise(1, 600)),
        6 => tar.symlink(path, other),
        7 => tar.symlink(path, &format!("/../{other}")),
        8 => tar
            .file("linked", b"x")
            .raw(path, EntryType::Link, "linked", b""),
        9 => tar.file(&format!("{path}/.wh..wh..opq"), b""),
        10 => tar.file(&format!("{path}/.wh.a"), b""),
        _ => tar.file(".wh.a", b""),
    };
    entries.iter().fold(Tar::new(), add).bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn random_layers_give_the_same_tree_on_disk_and_in_memory(
        layers in prop::collection::vec(
            prop::collection::vec((0..12u8, generate_path(), generate_path()), 0..4),
            1..4,
        ),
    ) {
        let layers = Vec::from_iter(layers.iter().map(|entries| build_layer(entries)));
        import_and_pull(&Scratch::new("randomlayers"), &layers);
    }
}
