//! Faults that the daemon meets: undumpable processes, a missing CRIU, an old runc, damaged and
//! full disks, interrupted imports and hostile archives.
//!
//! Each fault gives the right error or warning, and undamaged checkpoints stay restorable.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::output::{
    EXIT_CORRUPTION, EXIT_FAILED, EXIT_INVALID, EXIT_UNAVAILABLE, exit_code_of, id_of, stdout_of,
};
use tidepool_cluster_tests::plain_runc::find_runc;
use tidepool_cluster_tests::{TestHost, rootfs, wait_until};

/// A process that CRIU cannot dump, because its parent traces it (16 is `PTRACE_ATTACH`).
const TRACED: &str = r#"setsid python3 -c '
import ctypes, os, time
child = os.fork()
if child == 0:
    time.sleep(1000)
assert ctypes.CDLL(None).ptrace(16, child, 0, 0) == 0
open("/tmp/traced", "w").close(); time.sleep(1000)' >/dev/null 2>&1 &
for i in $(seq 100); do test -e /tmp/traced && exit; sleep 0.05; done; exit 9"#;

#[test]
fn process_that_cannot_be_dumped_leaves_files_and_results_committed() {
    let host = TestHost::new();
    host.create("a");
    host.exec("a", "sleep infinity >/dev/null 2>&1 &");
    let traced = host.exec("a", TRACED);
    let uncovered = traced["turn"]["evidence"]["not_covered"].to_string();
    assert!(uncovered.contains("traced"), "{traced}");
    let worked = host.cli(["exec", "a", "--", "sh", "-c", "echo work >/root/f; exit 7"]);
    assert_eq!(worked.code, 7, "{worked:?}");
    assert!(
        worked.stderr.contains("but not the processes"),
        "{worked:?}"
    );
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert!(
        shown["lacks_processes"].to_string().contains("traced"),
        "{shown}"
    );
    assert_eq!(host.wait_for_condition("processes_unsaved").subject, "a");
    let lost = host.cli(["fork", "a", "b", "--checkpoint=@4"]).json();
    assert!(
        lost["processes_lost"].to_string().contains("traced"),
        "{lost}"
    );
    assert_eq!(
        stdout_of(&host.exec("b", "cat /root/f && ! pgrep sleep")),
        "work\n"
    );

    // Once the obstacle is gone, checkpoints are whole again.
    host.exec(
        "a",
        "pkill -9 python3; while pgrep python3; do sleep 0.01; done",
    );
    let restored = host.kill_and_restore("a");
    assert_eq!(restored["processes_lost"], Value::Null, "{restored}");
    assert_eq!(restored["sandbox"]["lacks_processes"], Value::Null);
    assert_eq!(stdout_of(&host.exec("a", "pgrep -c sleep")), "1\n");
}

#[test]
fn process_that_cannot_be_dumped_fails_the_turn_on_request_and_the_sandbox_keeps_running() {
    let host = TestHost::new();
    host.cli(["sandbox", "create", "a", "small", "--require-processes"])
        .json();
    let good = host.exec("a", "echo kept > /root/kept");
    let failed = host.cli(["exec", "a", "--key", "k", "--", "sh", "-c", TRACED]);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(
        failed.stdout.contains("traced") && failed.stdout.contains("status 0"),
        "{failed:?}"
    );
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["state"], "running");
    assert!(
        shown["capture_error"]
            .as_str()
            .unwrap_or_default()
            .contains("traced"),
        "{shown}"
    );
    assert_eq!(
        shown["checkpoint"], good["turn"]["checkpoint"],
        "the last checkpoint stands"
    );
    assert_eq!(host.wait_for_condition("turns_unprotected").subject, "a");
    // Without the traced process, the same key commits the turn and runs nothing twice.
    for pid in host.processes(&id_of(&shown)) {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        if line.starts_with(b"python3") {
            Command::new("kill")
                .args(["-9", &pid.to_string()])
                .status()
                .unwrap();
        }
    }
    let again = host
        .cli(["exec", "a", "--key", "k", "--", "sh", "-c", TRACED])
        .json();
    assert_eq!(exit_code_of(&again), Some(0), "{again}");
    assert_eq!(
        host.cli(["sandbox", "show", "a"]).json()["capture_error"],
        Value::Null
    );
    host.wait_for_end_of_condition("turns_unprotected");
    host.kill_and_restore("a");
    host.exec("a", "test -e /root/kept -a -e /tmp/traced");
}

#[test]
fn host_without_criu_commits_files_and_refuses_processes() {
    let host = TestHost::with_criu(Path::new("/nonexistent/criu"));
    let status = host.cli(["status"]).json();
    assert!(
        status["conditions"]
            .to_string()
            .contains("/nonexistent/criu"),
        "{status}"
    );
    let start_process = "setsid sleep 1000 >/dev/null 2>&1 & until pgrep -x sleep; do :; done";
    host.create("lenient");
    let committed = host.exec("lenient", start_process);
    let uncovered = committed["turn"]["evidence"]["not_covered"].to_string();
    assert!(uncovered.contains("CRIU"), "{committed}");

    host.cli(["sandbox", "create", "a", "small", "--require-processes"])
        .json();
    let files = host.exec("a", "echo 1 > /root/f");
    assert_eq!(files["turn"]["verdict"], "files");
    let refused = host.cli(["exec", "a", "--", "sh", "-c", start_process]);
    assert_eq!(refused.code, EXIT_UNAVAILABLE, "{refused:?}");
    assert!(refused.stdout.contains("CRIU"), "{refused:?}");
    assert_eq!(
        host.cli(["sandbox", "show", "a"]).json()["state"],
        "running"
    );
    // Without the process, turns are committed again.
    let after = host.exec(
        "a",
        "pkill -x sleep; while pgrep -x sleep; do :; done; echo 2 > /root/f",
    );
    assert_eq!(after["turn"]["verdict"], "files", "{after}");
    host.cli(["restore", "--force", "a"]).json();
    host.exec("a", "grep -q 2 /root/f");
}

#[test]
fn host_warns_of_runc_without_security_fixes() {
    let dir = tempfile::tempdir().expect("a directory");
    let old = dir.path().join("runc");
    let script = "#!/bin/sh\necho runc version 1.1.5+ds1\n";
    fs::write(&old, script).expect("written");
    fs::set_permissions(&old, fs::Permissions::from_mode(0o755)).expect("executable");
    let host = TestHost::with_options(["--runc".into(), old.into()]);
    let warnings = host.cli(["status"]).json()["conditions"].to_string();
    assert!(warnings.contains("runc 1.1.5+ds1"), "{warnings}");
}

fn list_segment_files(store: &Path) -> Vec<PathBuf> {
    let dir = fs::read_dir(store.join("bodies")).expect("the store's bodies");
    let paths = dir.flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_file()).collect()
}

/// Returns the length of each file with chunks.
pub(crate) fn measure_segments(host: &TestHost) -> HashMap<PathBuf, u64> {
    let files = list_segment_files(&host.state().join("store")).into_iter();
    files
        .map(|file| (file.clone(), file.metadata().unwrap().len()))
        .collect()
}

/// Damages the chunks of a stopped host.
pub(crate) fn flip_bits(host: &TestHost) {
    flip_bits_after(host, &HashMap::new());
}

/// Spares so many bytes at the start of each file.
fn flip_bits_after(host: &TestHost, spared: &HashMap<PathBuf, u64>) {
    let files = list_segment_files(&host.state().join("store"));
    assert!(!files.is_empty(), "bodies lie in segment files");
    for path in &files {
        let file = fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .unwrap();
        let len = file.metadata().unwrap().len();
        // Flip one bit in every 8 KiB between the header and the footer of the file.
        let first = spared.get(path).unwrap_or(&0) + 4096;
        for at in (first..len.saturating_sub(4096)).step_by(8192) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
        }
    }
}

#[test]
fn sandbox_that_does_not_come_back_after_a_reboot_is_a_condition() {
    let mut host = TestHost::new();
    host.create("a");
    host.exec("a", "head -c 3000000 /dev/urandom > /root/noise");
    host.shut_down();
    flip_bits(&host);
    host.start();
    assert_eq!(host.wait_for_condition("sandbox_stranded").subject, "a");
    host.cli(["sandbox", "rm", "--forget", "a"]).json();
    host.wait_for_end_of_condition("sandbox_stranded");

    // Nothing reads the damaged chunks after this restart.
    wait_until("the damage is noted on the disk", || {
        let noted = fs::read_to_string(host.state().join("store/scrub.json"));
        noted.is_ok_and(|json| !json.contains(r#""damage_ms":0"#))
    });
    host.stop();
    host.start();
    host.wait_for_condition("damage_found");
}

#[test]
fn restore_from_damaged_chunks_is_refused() {
    let mut host = TestHost::new();
    host.create("a");
    host.create("b");
    let spared = measure_segments(&host);
    host.exec("a", "head -c 3000000 /dev/urandom > /root/noise");
    let id = id_of(&host.cli(["sandbox", "show", "a"]).json());
    host.stop();
    flip_bits_after(&host, &spared);
    host.start();
    // The running sandbox has the only good copy of its files, so a failed restore must not end it.
    for command in [
        &["restore", "--force", "a"][..],
        &["rollback", "a", "--to", "@2"],
    ] {
        let failed = host.cli(command);
        assert_eq!(failed.code, EXIT_CORRUPTION, "{failed:?}");
        host.exec("a", "test $(stat -c %s /root/noise) = 3000000");
    }
    host.kill_sandbox(&id);
    host.wait_until_dead("a");
    let failed = host.cli(["restore", "a"]);
    assert_eq!(failed.code, EXIT_CORRUPTION, "{failed:?}");
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["state"], "dead", "{shown}");
    let mut left = host.find_leftovers(std::slice::from_ref(&id));
    left.retain(|l| l.contains(&id));
    assert_eq!(left, Vec::<String>::new());
    // A sandbox without damaged chunks keeps working.
    host.exec("b", "true");

    host.cli(["scrub", "start"]).json();
    let damage = host.wait_for_condition("data_damaged");
    assert_eq!(damage.subject, "store node 1");
}

#[test]
fn turn_on_a_full_disk_fails_and_succeeds_after_space_is_freed() {
    let host = TestHost::with_disk(700);
    host.create("a");
    host.exec("a", "echo kept > /root/kept");
    // The sandbox alone cannot fill the disk, but the store keeps each version of its file.
    let rewrite = "rm -f /root/big; head -c 30000000 /dev/urandom > /root/big; true";
    let filled = (0..30).find_map(|_| {
        let done = host.cli(["exec", "a", "--", "sh", "-c", rewrite]);
        (done.code != 0).then_some(done)
    });
    let filled = filled.expect("the store takes everything");
    assert_eq!(filled.code, EXIT_UNAVAILABLE, "{filled:?}");
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["state"], "running", "{shown}");
    wait_until("the host tells of its refusals", || {
        let full = host.find_condition("disk_full");
        full.is_some_and(|full| full.message.contains("too full for large turns"))
    });
    // With free space, turns are committed again, and earlier ones are complete.
    let freed = host.cli([
        "exec",
        "a",
        "--",
        "sh",
        "-c",
        "rm /root/big; echo more > /root/more",
    ]);
    assert_eq!(freed.code, 0, "{freed:?}\n{}", host.log());
    host.cli(["restore", "--force", "a"]).json();
    host.exec(
        "a",
        "grep -q kept /root/kept && grep -q more /root/more && test ! -e /root/big",
    );
}

#[test]
fn creation_that_fails_on_a_full_disk_frees_its_name() {
    let mut host = TestHost::prepare();
    let dir = tempfile::tempdir().expect("a directory");
    let (runc, armed) = (dir.path().join("runc"), dir.path().join("armed"));
    let filler = host.state().join("filler");
    // The disk fills once the name is taken. The store keeps 2 MiB, so that it can refuse.
    let script = format!(
        r#"#!/bin/sh
rm {armed:?} 2>/dev/null || exec {:?} "$@"
fallocate -l $(($(df -B1 --output=avail {:?} | tail -1) - 2097152)) {filler:?}
exit 1"#,
        find_runc(),
        host.state()
    );
    fs::write(&runc, script).expect("written");
    fs::set_permissions(&runc, fs::Permissions::from_mode(0o755)).expect("executable");
    host.add_option("--runc", runc);
    host.use_own_disk(700);
    host.start();
    host.import_small();
    fs::write(&armed, "").expect("written");
    let create = || host.cli(["sandbox", "create", "a", "small"]);
    create().assert_refused(EXIT_FAILED, "runc");
    let log = host.log();
    assert!(log.contains("cannot delete unfinished sandbox"), "{log}");
    fs::remove_file(filler).expect("the disk was filled");
    wait_until("the name is free", || create().code == 0);
}

#[test]
fn death_of_the_daemon_during_an_import_leaves_no_partial_image() {
    let mut host = TestHost::empty();
    for delay in [50, 400, 1200] {
        let args = ["image", "import", "small"].map(OsStr::new);
        let mut child = host
            .command(args.into_iter().chain([rootfs().as_os_str()]))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        std::thread::sleep(Duration::from_millis(delay));
        host.kill();
        child.wait().unwrap();
        host.start();
        let images = fs::read_dir(host.state().join("fs/images"))
            .unwrap()
            .count();
        let known = host.cli(["image", "list"]).json().as_array().unwrap().len();
        assert!(images <= known, "{images} directories, {known} images");
    }
    host.import_small();
    host.create("a");
    host.exec("a", "true");
}

#[test]
fn archive_with_paths_outside_the_image_is_refused() {
    let host = TestHost::empty();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("f"), "x").unwrap();
    let tar = |name: &str, args: &[&str]| {
        let path = dir.path().join(name);
        let done = Command::new("tar")
            .arg("-C")
            .arg(dir.path())
            .args(["-P", "-cf"])
            .arg(&path)
            .args(args)
            .status()
            .unwrap();
        assert!(done.success());
        path
    };
    let hostile = [
        tar("dots.tar", &["--transform=s,^f$,../../escaped,", "f"]),
        tar("absolute.tar", &["--transform=s,^f$,/escaped,", "f"]),
    ];
    for path in &hostile {
        let output = host.cli([
            "image".as_ref(),
            "import".as_ref(),
            "x".as_ref(),
            path.as_os_str(),
        ]);
        assert_eq!(output.code, EXIT_INVALID, "{}: {output:?}", path.display());
    }
    // An archive that ends in the middle of a file.
    let whole = fs::read(tar("cut.tar", &["f", "cut.tar", "dots.tar"])).unwrap();
    fs::write(dir.path().join("cut.tar"), &whole[..whole.len() / 3]).unwrap();
    let output = host.cli([
        "image".as_ref(),
        "import".as_ref(),
        "x".as_ref(),
        dir.path().join("cut.tar").as_os_str(),
    ]);
    assert_eq!(output.code, EXIT_INVALID, "{output:?}");
    assert_eq!(host.cli(["image", "list"]).json(), Value::Array(Vec::new()));
    assert_eq!(
        fs::read_dir(host.state().join("fs/images"))
            .unwrap()
            .count(),
        0
    );
    assert!(!Path::new("/escaped").exists());

    // Real images have devices. They are left out, so that no sandbox gets at one of the host.
    let device = tar("device.tar", &["--transform=s,^/,,", "/dev/null"]);
    let imported = host.cli(["image", "import", "x", device.to_str().unwrap()]);
    let imported = imported.json();
    assert_eq!(imported["files"], 0, "{imported}");
    assert_eq!(imported["notes"][0], "dev/null: a device, left out");
}
