//! Images on a host: their forms, contents that arrive late, and eviction.

mod names;
mod pulls;
mod real_registry;
mod served;
mod space;
mod tokens;
mod volume;

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use tidepool_cluster_tests::kernel::{check_shortcut, keep_all_shortcuts};
use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, id_of, stdout_of};
use tidepool_cluster_tests::{TestHost, rootfs, run_command, wait_until};

/// A file that no start of a sandbox reads.
const LATE: &str = "usr/bin/tac";
/// Waits for its turn, and then opens the late file.
const READER: &str = "while [ ! -e /go-$0 ]; do sleep 0.05; done; \
    cat /usr/bin/tac > /copy-$0 2> /error-$0";

fn list_dir(host: &TestHost, dir: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(host.state().join(dir)).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

fn run(host: &TestHost, script: &str) -> String {
    let done = host.exec("a", script);
    stdout_of(&done)
}

/// Removes the late file's content from the host, and everything else of its size.
fn remove_late_content(host: &TestHost, image: &str) {
    let len = rootfs().join(LATE).metadata().unwrap().len();
    let all = [list_dir(host, "fs/contents"), list_dir(host, image)].concat();
    let late = all.iter().filter(|f| f.metadata().unwrap().len() == len);
    late.for_each(|file| fs::remove_file(file).unwrap());
}

#[test]
fn files_of_an_image_have_equal_numbers_in_each_form_of_erofs() {
    let mut host = TestHost::new();
    let shares = check_shortcut(&host, "shared-contents", (6, 16));
    let (best, plain) = if shares {
        ("shared", "shared")
    } else {
        ("served", "whole")
    };
    let mut seen = Vec::new();
    for (off, form) in [
        (&[][..], best),
        (&["lazy-images"], plain),
        (&["shared-contents"], "served"),
        (&["shared-contents", "lazy-images"], "whole"),
        (&["erofs-images"], "unpacked"),
    ] {
        host.stop();
        for image in list_dir(&host, "fs/images") {
            fs::remove_dir_all(image).unwrap();
        }
        host.clear_options();
        for shortcut in off {
            host.add_option("--without-shortcut", shortcut);
        }
        host.start();
        host.create("a");
        assert_eq!(list_dir(&host, "fs/images")[0].extension().unwrap(), form);
        let look = format!("stat -c '%n %i %u %a' /usr /etc/passwd /{LATE}; cksum /{LATE}");
        let before = run(&host, &look);
        assert_eq!(run(&host, &format!("touch /{LATE} /usr; {look}")), before);
        seen.push(before);
        host.cli(["sandbox", "rm", "--forget", "a"]).json();
    }
    assert!(seen[..4].iter().all(|one| *one == seen[0]), "{seen:?}");
    assert_eq!(seen[0].lines().last(), seen[4].lines().last());
}

#[test]
fn open_of_a_missing_content_fails_clearly_if_the_hook_is_killed() {
    let (mut host, id, image) = start_readers_without_content();
    host.touch_inside(&id, "/go-1");
    wait_for_reader(&host, &id);
    run_command("kill", &["-KILL".into(), find_hook(&image)]);
    let read = |name: &str| fs::read_to_string(host.upper_dir(&id).join(name)).unwrap();
    wait_until("the reader fails", || {
        read("error-1").contains("not connected")
    });
    assert_eq!(read("copy-1"), "");
    host.start();
    wait_until("the content arrives", || {
        stdout_of(&host.try_exec("a", "seq 2 | tac")) == "2\n1\n"
    });
}

#[test]
#[ignore = "waits for the time limit of a freeze: ops/test --long"]
fn open_that_never_ends_fails_a_freeze_and_harms_nothing() {
    let (mut host, id, image) = start_readers_without_content();
    let hook = find_hook(&image);
    host.start();
    // Any first open would wait for the stopped hook.
    run(&host, "cat /dev/null");
    host.touch_inside(&id, "/tmp");
    run_command("kill", &["-STOP".into(), hook.clone()]);
    host.touch_inside(&id, "/go-1");
    wait_for_reader(&host, &id);
    let paused = host.cli(["sandbox", "pause", "a"]);
    run_command("kill", &["-CONT".into(), hook]);
    assert!(
        paused.code != 0 && paused.stderr.contains("freez"),
        "{paused:?}"
    );
    run(
        &host,
        &format!("until cmp -s /copy-1 /{LATE}; do sleep 0.05; done"),
    );
}

/// Returns the process id of the only hook of an image.
fn find_hook(image: &Path) -> OsString {
    let mut processes = fs::read_dir("/proc").unwrap().flatten();
    let hook = processes.find(|p| fs::read_link(p.path().join("cwd")).is_ok_and(|at| at == image));
    hook.unwrap().file_name()
}

/// Leaves a sandbox with two readers that are about to open a missing content, and no daemon.
/// Returns also the sandbox's id and its image's directory.
fn start_readers_without_content() -> (TestHost, String, PathBuf) {
    keep_all_shortcuts();
    let mut host = TestHost::new();
    let image = list_dir(&host, "fs/images").remove(0);
    let contents = image.join("contents").display().to_string();
    host.stop();
    // With a mark that cannot be written, the image stays incomplete however fast the fetch is.
    fs::remove_file(image.join("complete")).unwrap();
    symlink("absent/complete", image.join("complete")).unwrap();
    host.start();
    let id = id_of(&host.create("a"));
    let start = |n| format!("setsid sh -c '{READER}' {n} >/dev/null 2>&1 &");
    run(&host, &format!("{} {}", start(1), start(2)));
    host.kill();
    remove_late_content(&host, &contents);
    (host, id, image)
}

/// Waits until a reader waits for the hook, and returns its process id.
fn wait_for_reader(host: &TestHost, id: &str) -> u32 {
    let read = |pid, file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let waits =
        |pid: &u32| read(*pid, "comm") == "cat\n" && read(*pid, "wchan") == "request_wait_answer";
    let mut reader = None;
    wait_until("a reader waits", || {
        reader = host.processes(id).into_iter().find(waits);
        reader.is_some()
    });
    reader.unwrap()
}

#[test]
fn open_of_a_missing_content_waits_for_the_next_daemon_or_a_kill() {
    let (mut host, id, _) = start_readers_without_content();
    host.touch_inside(&id, "/go-1");
    let pid = wait_for_reader(&host, &id);
    run_command("kill", &["-KILL", &pid.to_string()]);
    wait_until("it ends", || !host.processes(&id).contains(&pid));

    host.touch_inside(&id, "/go-2");
    wait_for_reader(&host, &id);
    host.start();
    let expected = fs::read(rootfs().join(LATE)).unwrap();
    let copy = host.upper_dir(&id).join("copy-2");
    wait_until("it has read", || fs::read(&copy).unwrap() == expected);
    assert_eq!(run(&host, "wc -c < /copy-1"), "0\n");
}

#[test]
fn unused_image_is_evicted_and_shared_contents_stay() {
    keep_all_shortcuts();
    let mut host = TestHost::new();
    host.create("a");
    let other = tempfile::tempdir().unwrap();
    fs::copy(rootfs().join(LATE), other.path().join("shared")).unwrap();
    fs::write(other.path().join("own"), [7; 12_345]).unwrap();
    host.cli(["image", "import", "other", other.path().to_str().unwrap()])
        .json();
    let count_links = |host: &TestHost, len: u64| {
        let pool = list_dir(host, "fs/contents").into_iter();
        let mut pool = pool.filter_map(|file| file.metadata().ok());
        pool.find(|file| file.len() == len).map(|file| file.nlink())
    };
    let shared_len = rootfs().join(LATE).metadata().unwrap().len();
    assert_eq!(count_links(&host, shared_len), Some(3));
    assert_eq!(count_links(&host, 12_345), Some(2));

    host.stop();
    host.add_option("--keep-images", "1ms");
    host.start();
    wait_until("the other image goes", || {
        count_links(&host, 12_345).is_none()
    });
    assert_eq!(count_links(&host, shared_len), Some(2));
    assert_eq!(run(&host, "seq 2 | tac"), "2\n1\n");

    host.cli(["sandbox", "rm", "--forget", "a"]).json();
    wait_until("the first image goes", || {
        count_links(&host, shared_len).is_none()
    });
    host.create("a");
    assert_eq!(run(&host, "seq 2 | tac"), "2\n1\n");
    let image = list_dir(&host, "fs/images").remove(0);
    wait_until("it is fetched again", || image.join("complete").exists());
}

#[test]
fn host_that_fetches_only_used_files_lacks_the_others_also_after_a_restart() {
    keep_all_shortcuts();
    let mut host = TestHost::new();
    host.stop();
    for dir in ["fs/images", "fs/contents"] {
        fs::remove_dir_all(host.state().join(dir)).unwrap();
    }
    host.add_option("--image-fetch", "used");
    host.start();
    host.create("a");
    let late = fs::read(rootfs().join(LATE)).unwrap();
    let has_late_file = |host: &TestHost| {
        let mut pool = list_dir(host, "fs/contents").into_iter();
        pool.any(|file| fs::read(file).is_ok_and(|content| content == late))
    };
    // Its time to live is longer than the wait of the background fetch.
    let image = host.cli(["sandbox", "show", "a"]).json()["image"].clone();
    let clock = ["sandbox", "create", "clock", image.as_str().unwrap()];
    host.cli(
        clock
            .iter()
            .chain(&["--ttl", "2s", "--on-expiry", "remove"]),
    )
    .json();
    wait_until("the clock expires", || {
        host.cli(["sandbox", "show", "clock"]).code == EXIT_NOT_FOUND
    });
    assert!(!has_late_file(&host));
    host.stop();
    host.start();
    assert_eq!(run(&host, "seq 2 | tac"), "2\n1\n");
    assert!(has_late_file(&host));
    assert!(!list_dir(&host, "fs/images")[0].join("complete").exists());
}

#[test]
fn process_with_a_removed_image_file_is_restored_before_the_image_has_arrived() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    let holder = "while [ ! -e /go ]; do sleep 0.05; done; cat <&3 > /part; mv /part /copy";
    let start = format!("setsid sh -c '{holder}' >/dev/null 2>&1 &");
    run(&host, &format!("exec 3</{LATE}; {start} rm /{LATE}"));
    host.kill_sandbox(&id);
    host.wait_until_dead("a");
    host.stop();
    for dir in ["fs/images", "fs/contents"] {
        fs::remove_dir_all(host.state().join(dir)).unwrap();
    }
    host.start();
    host.cli(["restore", "a"]).json();
    run(&host, "touch /go; until [ -e /copy ]; do sleep 0.05; done");
    let copy = fs::read(host.upper_dir(&id).join("copy")).unwrap();
    assert!(copy == fs::read(rootfs().join(LATE)).unwrap());
}
