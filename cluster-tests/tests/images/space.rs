//! The space that images are promised, and the eviction of unused images.

use std::fs;
use std::path::PathBuf;

use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, assert_script_failed};
use tidepool_cluster_tests::{TestHost, rootfs, run_command, wait_until};

use super::list_dir;
use crate::masks::read_mask;

const KEPT_MIB: u64 = 64;
/// The shortcuts to switch off for each form, and for each form whose contents arrive on demand.
const FORMS: [&str; 5] = [
    "",
    "shared-contents",
    "lazy-images",
    "shared-contents,lazy-images",
    "erofs-images",
];
const LAZY_FORMS: [&str; 2] = [FORMS[0], FORMS[1]];
const FILL_LARGE: &str = "yes weights | head -c 200M >data; md5sum data >data.sum";
const CHECK: &str = "cd /; md5sum --quiet -c data.sum";
const WRITE: &str = "head -c 4M /dev/urandom >/own; sync /own";

/// Returns a host with a disk of its own, which keeps no image that it imports.
fn start_host() -> TestHost {
    let mut host = TestHost::prepare();
    host.use_own_disk(1024);
    start_with(&mut host, "used", "");
    host
}

fn start_with(host: &mut TestHost, fetch: &str, without: &str) {
    start_keeping(host, KEPT_MIB, fetch, without);
}

fn start_keeping(host: &mut TestHost, kept_mib: u64, fetch: &str, without: &str) {
    host.clear_options();
    host.add_option("--keep-disk", format!("{kept_mib}MiB"));
    host.add_option("--sandbox-disk", "32MiB");
    host.add_option("--image-fetch", fetch);
    if !without.is_empty() {
        host.add_option("--without-shortcut", without);
    }
    host.start();
}

/// Removes the sandboxes and the host's copies of all images, and starts again.
fn start_afresh(host: &mut TestHost, fetch: &str, without: &str) {
    for sandbox in host.cli(["sandbox", "list"]).json().as_array().unwrap() {
        remove(host, sandbox["name"].as_str().unwrap());
    }
    host.stop();
    for dir in ["fs/images", "fs/contents"] {
        fs::remove_dir_all(host.state().join(dir)).unwrap();
    }
    start_with(host, fetch, without);
}

/// Imports the files that a script makes.
fn import(host: &TestHost, name: &str, script: &str) {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let root = dir.path().to_str().unwrap();
    run_command("sh", &["-ec", &format!("cd $0; {script}"), root]);
    host.cli(["image", "import", name, root]).json();
}

/// Imports `small`, and `large` with the same programs.
fn import_programs(host: &TestHost) {
    host.import_small();
    let script = format!("cp -aT {} .; {FILL_LARGE}", rootfs().display());
    import(host, "large", &script);
}

fn create(host: &TestHost, name: &str, image: &str) {
    host.cli(["sandbox", "create", name, image]).json();
}

fn remove(host: &TestHost, name: &str) {
    host.cli(["sandbox", "rm", "--forget", name]).json();
}

/// Runs a sandbox of a new image until that is complete, and returns the image's directory.
fn fetch(host: &TestHost, image: &str) -> PathBuf {
    let before = list_dir(host, "fs/images");
    create(host, "once", image);
    let mut all = list_dir(host, "fs/images").into_iter();
    let dir = all.find(|dir| !before.contains(dir)).unwrap();
    wait_until("the image is complete", || dir.join("complete").exists());
    remove(host, "once");
    dir
}

fn read_free_mib(host: &TestHost) -> u64 {
    let disk = rustix::fs::statvfs(host.state()).unwrap();
    (disk.f_bavail * disk.f_frsize) >> 20
}

/// Lets other software take all but so much of the disk. Returns its file.
fn leave_free(host: &TestHost, mib: u64) -> PathBuf {
    // The files of ended sandboxes and images must not come back later.
    let state = host.state().display().to_string();
    wait_until("deleted files are gone", || {
        let devices = run_command("losetup", &["-nO", "BACK-FILE"]);
        let is_held = |line: &str| line.starts_with(&state) && line.contains("erofs (deleted)");
        list_dir(host, "trash").is_empty() && !devices.lines().any(is_held)
    });
    let filler = host.state().join("filler");
    let size = format!("{}M", read_free_mib(host) - mib);
    run_command("fallocate", &["-l", &size, filler.to_str().unwrap()]);
    filler
}

fn lacks_space(host: &TestHost, sandbox: &str) -> bool {
    read_mask(host, sandbox).contains(&"host_shortage".into())
}

#[test]
fn new_image_without_room_is_refused_in_each_form_and_evicts_nothing() {
    let mut host = start_host();
    import(&host, "large", FILL_LARGE);
    import(&host, "unused", "seq 9999 >data");
    for without in FORMS {
        start_afresh(&mut host, "all", without);
        let unused = fetch(&host, "unused");
        let filler = leave_free(&host, 250);
        let refused = host.cli(["sandbox", "create", "a", "large"]);
        assert!(refused.stdout.contains("no_room"), "{refused:?}");
        refused.assert_refused(EXIT_UNAVAILABLE, "keep-disk");
        assert_eq!(list_dir(&host, "fs/images"), [unused], "{without}");
        fs::remove_file(filler).unwrap();
        fetch(&host, "large");
    }
}

#[test]
fn restore_and_fork_are_refused_until_their_image_has_room() {
    let mut host = start_host();
    import_programs(&host);
    create(&host, "a", "large");
    host.exec("a", "touch /own");
    host.cli(["sandbox", "stop", "a"]).json();
    host.stop();
    fs::remove_dir_all(host.state().join("fs/images")).unwrap();
    start_with(&mut host, "all", "");
    let filler = leave_free(&host, 250);
    let requests = [&["fork", "a", "f"][..], &["restore", "a"]];
    for request in requests {
        (host.cli(request)).assert_refused(EXIT_UNAVAILABLE, "no room");
    }
    fs::remove_file(filler).unwrap();
    for request in requests {
        host.cli(request).json();
    }
    host.exec("f", &format!("test -e /own; {CHECK}"));
}

#[test]
fn read_without_room_fails_and_masks_and_other_images_go_on() {
    let mut host = start_host();
    import_programs(&host);
    let context = tempfile::tempdir().unwrap();
    let steps = "FROM large\nRUN cat /data >/dev/null || true";
    fs::write(context.path().join("Dockerfile"), steps).unwrap();
    let build = ["image", "build", "built", context.path().to_str().unwrap()];
    for without in LAZY_FORMS {
        start_afresh(&mut host, "used", without);
        create(&host, "other", "small");
        host.exec("other", WRITE);
        create(&host, "a", "large");
        host.exec("a", "md5sum /data.sum; cat /data.sum");
        host.cli(["fork", "a", "f"]).json();
        let filler = leave_free(&host, 160);
        assert!(!lacks_space(&host, "f"));

        let read = host.try_exec("f", CHECK);
        assert_script_failed(&read, "Input/output error");
        assert!(read["turn"].to_string().contains("host_shortage"), "{read}");
        assert!(lacks_space(&host, "f"));
        assert!(read_free_mib(&host) >= KEPT_MIB, "{without}");
        host.exec("other", WRITE);
        assert!(!lacks_space(&host, "other"));
        host.cli(build).assert_refused(EXIT_UNAVAILABLE, "no room");

        fs::remove_file(filler).unwrap();
        host.exec("f", CHECK);
    }
}

#[test]
fn background_fetch_pauses_without_a_promise_and_goes_on_with_one() {
    let mut host = start_host();
    import_programs(&host);
    for without in LAZY_FORMS {
        start_afresh(&mut host, "used", without);
        create(&host, "a", "large");
        host.exec("a", WRITE);
        let complete = list_dir(&host, "fs/images")[0].join("complete");
        let filler = leave_free(&host, 250);
        host.stop();
        let count_refusals = |host: &TestHost| host.log().matches("no room for").count();
        let before = count_refusals(&host);
        start_with(&mut host, "all", without);
        wait_until("the fetch pauses", || count_refusals(&host) > before);
        host.exec("a", &format!("seq 2 | tac; {WRITE}"));
        assert!(read_free_mib(&host) > 200 && !complete.exists());
        assert!(!lacks_space(&host, "a"));

        fs::remove_file(filler).unwrap();
        wait_until("the image is complete", || complete.exists());
        host.exec("a", CHECK);
    }
}

#[test]
fn small_images_borrow_a_part_of_the_kept_space_on_a_nearly_full_disk() {
    let mut host = start_host();
    for name in ["first", "second"] {
        import(&host, name, &format!("yes {name} | head -c 20M >data"));
    }
    host.stop();
    start_keeping(&mut host, 256, "all", "");
    leave_free(&host, 240);
    create(&host, "a", "first");
    let complete = list_dir(&host, "fs/images")[0].join("complete");
    wait_until("the image is complete", || complete.exists());
    let second = ["sandbox", "create", "b", "second"];
    host.cli(second).assert_refused(EXIT_UNAVAILABLE, "no room");
    remove(&host, "a");
    wait_until("the first image has paid back", || {
        host.cli(second).code == 0
    });
}

#[test]
fn restore_whose_read_finds_no_room_keeps_its_processes_for_a_later_try() {
    let mut host = start_host();
    host.import_small();
    start_afresh(&mut host, "used", "shared-contents");
    create(&host, "a", "small");
    let start = "setsid python3 -c 'import time; open(\"/ready\", \"w\"); time.sleep(999)' \
        >/dev/null 2>&1 & until [ -e /ready ]; do sleep 0.05; done";
    host.exec("a", start);
    host.cli(["sandbox", "stop", "a"]).json();
    host.stop();
    fs::remove_dir_all(host.state().join("fs/images")).unwrap();
    start_keeping(&mut host, 256, "used", "shared-contents");
    // That is enough for the metadata of the image, and not for the programs.
    let filler = leave_free(&host, 128 + 5);
    (host.cli(["restore", "a"])).assert_refused(EXIT_UNAVAILABLE, "no room");
    fs::remove_file(filler).unwrap();
    host.cli(["restore", "a"]).json();
    host.exec("a", "pgrep python3");
}

#[test]
fn holes_of_an_image_need_no_room_in_any_form() {
    let mut host = start_host();
    // The recipe of the second file is too long for its tree node.
    let holes = "truncate -s 3G lastlog; echo entry >>lastlog; \
        for i in $(seq 200); do truncate -s +10M table; echo $i >>table; done";
    import(&host, "sparse", holes);
    import(&host, "unused", "seq 9999 >data");
    for without in FORMS {
        start_afresh(&mut host, "all", without);
        let unused = fetch(&host, "unused");
        fetch(&host, "sparse");
        assert!(unused.exists(), "{without}");
    }
}

/// Returns a host with four unused images of 30 MiB, and their directories.
fn start_host_with_unused_images() -> (TestHost, [PathBuf; 4]) {
    let mut host = start_host();
    let names = ["0", "1", "2", "3"].map(|number| format!("task-{number}"));
    for name in &names {
        import(&host, name, &format!("yes {name} | head -c 30M >data"));
    }
    import(&host, "next", "yes next | head -c 80M >data");
    start_afresh(&mut host, "all", "shared-contents");
    let dirs = names.map(|name| fetch(&host, &name));
    (host, dirs)
}

/// Waits for the eviction that is under way, as each import does.
fn wait_for_evictions(host: &TestHost) {
    wait_until("the disk has room", || read_free_mib(host) >= 2 * KEPT_MIB);
    import(host, "tiny", "echo >data");
}

#[test]
fn eviction_takes_only_as_many_images_as_the_disk_needs() {
    let (host, dirs) = start_host_with_unused_images();
    leave_free(&host, 2 * KEPT_MIB - 10);
    wait_for_evictions(&host);
    assert_eq!(dirs.map(|dir| dir.exists()), [false, true, true, true]);
}

#[test]
fn unused_images_yield_to_the_promise_of_a_new_image() {
    let (host, dirs) = start_host_with_unused_images();
    leave_free(&host, 2 * KEPT_MIB + 10);
    fetch(&host, "next");
    assert!(!dirs[0].exists() && dirs[3].exists());
}

#[test]
fn ages_of_images_survive_a_restart() {
    let (mut host, dirs) = start_host_with_unused_images();
    // Without their ages, images would go in the order of their directory.
    let mut order = list_dir(&host, "fs/images");
    order.reverse();
    for dir in &order {
        let number = dirs.iter().position(|own| own == dir).unwrap();
        create(&host, "once", &format!("task-{number}"));
        remove(&host, "once");
    }
    host.stop();
    host.start();
    leave_free(&host, 2 * KEPT_MIB - 40);
    wait_for_evictions(&host);
    let are_left = Vec::from_iter(order.iter().map(|dir| dir.exists()));
    assert_eq!(are_left, [false, false, true, true]);
}
