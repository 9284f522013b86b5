//! Dumps that copy only changed pages equal those that CRIU writes whole.

use super::{make_images_path, start_program};
use crate::common::{self, Host, KEY, output, unique};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use tidepool_runtime::{
    DumpedPages, InitClient, PagePart, PageSource, Reuse, RuntimeConfig, Shortcut, Shortcuts, State,
};

const PAGE: usize = 4096;
const TAG: &[u8] = b"tagged page ";

/// Whole page images, by their numbers.
type PageImages = BTreeMap<u32, Vec<u8>>;

async fn ask(client: &InitClient, line: &str) -> String {
    output(
        client,
        &format!("echo {line} > /tmp/steps; cat /tmp/answers"),
    )
    .await
}

/// Makes the page images in `dir` whole. Returns them, and the number of bytes that were read.
fn complete_images(dir: &Path, dumped: &DumpedPages, last: &PageImages) -> (PageImages, usize) {
    let (mut images, mut read_bytes) = (PageImages::new(), 0);
    for (id, parts) in &dumped.images {
        let path = dir.join(format!("pages-{id}.img"));
        let mut file = fs::read(&path).expect("a file");
        file.extend(dumped.buffer.find_image(*id).unwrap_or_default());
        let (mut rest, mut whole) = (file.as_slice(), Vec::new());
        for &PagePart { len, source } in parts {
            whole.extend_from_slice(match source {
                PageSource::Read => rest.split_off(..len as usize).expect("enough bytes"),
                PageSource::LastDump { image, offset } => {
                    &last[&image][offset as usize..][..len as usize]
                }
                PageSource::Pack { .. } => panic!("the sandbox was not restored"),
            });
        }
        assert!(rest.is_empty());
        fs::write(path, &whole).expect("written");
        read_bytes += file.len();
        images.insert(*id, whole);
    }
    (images, read_bytes)
}

/// Only pages that a dump itself touches may differ, such as the top of a stack.
fn assert_same_pages(images: &PageImages, of_criu: &Path, step: usize) {
    for (id, ours) in images {
        let theirs = fs::read(of_criu.join(format!("pages-{id}.img"))).expect("a file");
        assert_eq!(ours.len(), theirs.len(), "image {id}, step {step}");
        let pairs = ours.chunks(PAGE).zip(theirs.chunks(PAGE));
        let different: Vec<_> = pairs.filter(|(a, b)| a != b).collect();
        let is_tagged = |(a, b): &(&[u8], &[u8])| a.starts_with(TAG) || b.starts_with(TAG);
        assert!(
            different.len() <= 2 && !different.iter().any(is_tagged),
            "{} pages differ in image {id}, step {step}",
            different.len()
        );
    }
}

/// `without` are the shortcuts that the dumps under test lack.
async fn check_steps(steps: usize, without: &[Shortcut]) {
    let host = Host::new().await;
    let open = |without: &[Shortcut]| {
        let dir = host.dir.path();
        let mut config = RuntimeConfig::new(dir.join("run"), dir.join("state"));
        config.shortcuts = Shortcuts::without(without);
        async { common::open_containers(config).await.expect("a runtime") }
    };
    let tested = open(without).await;
    // Without write tracking, a whole checkpoint is CRIU's alone.
    let plain = open(&[Shortcut::WriteTracking, Shortcut::TmpfsArchives]).await;
    let program = include_str!("../programs/changing_memory.py");
    let (name, client) = start_program(&host, program).await;
    let (mut last, mut serial) = (PageImages::new(), None);
    let [images, of_criu] = [(); 2].map(|()| make_images_path(&host));
    for step in 0..steps {
        ask(&client, &step.to_string()).await;
        host.runtime.pause(&name).await.expect("paused");
        for dir in [&images, &of_criu] {
            let _ = fs::remove_dir_all(dir);
        }
        if step == 6 {
            // After this dump, the next one cannot rest on the one before.
            let between = tested.checkpoint(&name, &images).await;
            between.expect("dumped");
            fs::remove_dir_all(&images).expect("removed");
        }
        let dump = tested.dump(&name, &images, Reuse::Stored(serial)).await;
        let dump = dump.expect("dumped");
        dump.add_init().expect("added");
        plain.checkpoint(&name, &of_criu).await.expect("dumped");
        host.runtime.resume(&name).await.expect("resumed");
        let (whole, read_bytes) = complete_images(&images, &dump.pages, &last);
        assert!(!whole.is_empty());
        assert_same_pages(&whole, &of_criu, step);
        let all_bytes: usize = whole.values().map(Vec::len).sum();
        match step {
            0 | 6 => assert_eq!(read_bytes, all_bytes),
            1 | 4 => assert!(read_bytes <= all_bytes / 8, "{read_bytes} of {all_bytes}"),
            _ => {}
        }
        (last, serial) = (whole, Some(dump.pages.serial));
    }
    let (copy, spec) = (unique("copy"), crate::common::spec());
    let layers = host.layers_with(
        &copy,
        &host
            .runtime
            .resources()
            .layers(&name)
            .expect("layers")
            .upper,
    );
    let restored = host.runtime.restore(&copy, &spec, &layers, &images).await;
    restored.expect("restored");
    let restored = host.runtime.connect(&copy, &KEY).await.expect("connected");
    assert_eq!(ask(&restored, "digest").await, ask(&client, "digest").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn written_moved_and_discarded_pages_are_dumped_as_by_criu() {
    check_steps(9, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fingerprints_find_written_moved_and_discarded_pages() {
    check_steps(9, &[Shortcut::WriteTracking]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn pages_are_dumped_as_by_criu_over_many_steps() {
    check_steps(200, &[]).await;
    check_steps(200, &[Shortcut::WriteTracking]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sandbox_is_ended_if_a_daemon_died_during_a_call_in_its_process() {
    let host = Host::new().await;
    let [(hit, _), (other, _)] = [host.sandbox("hit").await, host.sandbox("other").await];
    let bundle = host.dir.path().join("run/sandboxes").join(hit.as_str());
    fs::write(bundle.join("call-in-progress"), "").expect("written");
    host.runtime.finish_interrupted().await.expect("finished");
    let state = |name| host.runtime.state(name);
    assert_eq!(state(&hit).await.expect("a state"), State::Stopped);
    assert!(matches!(state(&other).await, Ok(State::Running(_))));
}
