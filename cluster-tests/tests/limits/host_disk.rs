//! The host's disk: what sandboxes are charged for, and what happens when other software fills it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::fs::{FallocateFlags, fallocate, syncfs};
use tidepool_cluster_tests::output::{CommandOutput, EXIT_UNAVAILABLE, id_of, stdout_of};
use tidepool_cluster_tests::{TestHost, wait_until};

use super::{create_with, run};

/// Takes the last block of the host's disk, and returns the directory that holds the space.
fn fill_disk(host: &TestHost) -> PathBuf {
    let dir = host.state().join("fillers");
    fs::create_dir_all(&dir).expect("a directory");
    for step in [32 << 20, 1 << 20, 4096] {
        let path = dir.join(step.to_string());
        let file = File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        let mut len = file.metadata().unwrap().len();
        while fallocate(&file, FallocateFlags::empty(), len, step).is_ok() {
            len += step;
        }
    }
    dir
}

/// Fills the host's disk until the disk that holds `dir` has lost a write. Earlier writes may be
/// safe already, since any program can sync the machine, and the daemon may free space meanwhile.
fn lose_writes(host: &TestHost, dir: &Path) -> PathBuf {
    // A descriptor hears of each later error, also of an error that the daemon has seen first.
    let mut file = tempfile::tempfile_in(dir).expect("it is mounted");
    let mut fillers = PathBuf::new();
    wait_until("the host is full", || {
        fillers = fill_disk(host);
        let _ = file.write_all(&vec![1; 1 << 20]);
        syncfs(&file).is_err()
    });
    fillers
}

/// Does at once what the kernel does within half a minute.
fn write_back(host: &TestHost, id: &str) -> rustix::io::Result<()> {
    syncfs(File::open(host.upper_dir(id)).expect("it is mounted"))
}

fn wait_until_running(host: &TestHost, name: &str) {
    wait_until("the sandbox is restored", || {
        let shown = host.cli(["sandbox", "show", name]).json();
        shown["state"] == "running" && shown["epoch"] != 1
    });
}

#[test]
fn sandbox_whose_disk_has_lost_writes_is_restored_once_the_host_has_space() {
    let mut host = TestHost::with_disk(700);
    let files = id_of(&host.create("files"));
    let sum = "md5sum < /root/notes";
    let expected = run(&host, "files", &format!("seq 200000 >/root/notes; {sum}"));

    let fillers = lose_writes(&host, &host.upper_dir(&files));
    wait_until("a restore has failed", || {
        host.log().contains("cannot restore a sandbox")
    });
    fs::remove_dir_all(fillers).expect("removed");
    wait_until_running(&host, "files");
    assert_eq!(stdout_of(&run(&host, "files", sum)), stdout_of(&expected));
    let condition = host.wait_for_condition("host_degraded");
    assert!(condition.message.contains("disks failed"), "{condition:?}");

    // No daemon sees this loss, and ext4 does not count it before its next change.
    let tables = id_of(&host.create("tables"));
    write_back(&host, &tables).expect("there is space");
    run(&host, "tables", "cd /root; mkdir $(seq 500)");
    host.stop();
    let fillers = fill_disk(&host);
    // A sync of the machine may have saved the directories above.
    for number in 0..500 {
        let _ = fs::create_dir(host.upper_dir(&tables).join(format!("late-{number}")));
    }
    let _ = write_back(&host, &tables);
    fs::remove_dir_all(fillers).expect("removed");
    host.start();
    wait_until_running(&host, "tables");
    run(&host, "tables", "cd /root; rmdir $(seq 500)");
}

#[test]
fn build_whose_disk_has_lost_writes_fails() {
    let host = TestHost::with_disk(700);
    let context = tempfile::tempdir().expect("a directory");
    let steps = "FROM small\nRUN seq 200000 >/notes; : >/go; until [ -s /go ]; do sleep 0.1; done";
    fs::write(context.path().join("Dockerfile"), steps).expect("written");
    let mut build = host.command(["image", "build", "built"]);
    let build = build.arg(context.path()).stdout(Stdio::piped()).spawn();
    let find_signal = || {
        let dirs = fs::read_dir(host.state().join("sandboxes")).unwrap();
        let mut signals = dirs.flatten().map(|dir| dir.path().join("disk/upper-0/go"));
        signals.find(|signal| signal.exists())
    };
    wait_until("the command waits", || find_signal().is_some());
    let signal = find_signal().unwrap();
    let fillers = lose_writes(&host, signal.parent().unwrap());
    fs::remove_dir_all(fillers).expect("removed");
    fs::write(signal, "go").expect("written");
    let built = CommandOutput::wait_for(build.expect("the command line runs"));
    assert_eq!(built.code, EXIT_UNAVAILABLE, "{built:?}");
    assert!(built.stdout.contains("disk of the build"), "{built:?}");
}

#[test]
fn forks_are_charged_for_reserved_space_but_not_for_shared_files_or_holes() {
    let mut host = TestHost::prepare();
    host.use_own_disk(700);
    host.add_option("--keep-disk", "128MiB");
    host.start();
    host.import_small();
    create_with(&host, "a", &["--disk", "20GiB"]);
    run(
        &host,
        "a",
        "cd /root; truncate -s 100G holes; echo end >>holes",
    );
    host.kill_and_restore("a");
    let repeat = "head -c 1M /dev/urandom >one; for i in $(seq 90); do cat one; done >data";
    run(&host, "a", &format!("cd /root; {repeat}"));
    let forks = ["b", "c", "d", "e", "f"];
    for fork in forks {
        host.cli(["fork", "a", fork]).json();
    }
    for name in forks {
        run(
            &host,
            name,
            "cd /root; head -c 10M data >new; tail -c4 holes | grep end",
        );
    }

    host.cli(["sandbox", "rm", "a", "c", "d", "e", "f"]).json();
    // Its forks then need no new base.
    run(&host, "b", "rm /root/data /root/new");
    let reserve = "until fallocate -l 80M /root/reserved; do sleep 0.1; done";
    run(&host, "b", &format!("timeout 120 sh -c '{reserve}'"));
    // The space of the removed sandboxes comes back meanwhile.
    let (mut tried, mut admitted) = (0, 0);
    wait_until("a fork is refused, and a condition tells why", || {
        tried += 1;
        let forked = host.cli(["fork", "b", &format!("b{tried}")]);
        admitted += u32::from(forked.code == 0);
        assert!(admitted < 8, "the same space is reserved for all");
        let status = host.cli(["status"]).stdout;
        forked.stdout.contains("checkpoint needs") && status.contains("sandboxes have reserved")
    });
}
