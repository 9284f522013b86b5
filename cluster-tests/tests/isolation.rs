//! Users of a host cannot run a sandbox's setuid programs, and a sandbox cannot change the host's
//! devices.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::output::id_of;

/// A user without any rights.
const NOBODY: &str = "65534";

#[test]
fn user_of_the_host_cannot_run_setuid_program_of_a_sandbox() {
    let host = TestHost::new();
    let id = id_of(&host.create("a"));
    let made = host.exec(
        "a",
        "cp /bin/sh /root/sh; chmod 4755 /root/sh; chmod 755 /root",
    );
    assert_eq!(made["status"]["code"], 0, "{made}");
    let dir = host.sandbox_dir(&id);
    for program in ["disk/upper/root/sh", "merged/root/sh"] {
        let program = dir.join(program);
        let mode = std::fs::metadata(&program).expect("the copy").mode();
        assert_ne!(mode & 0o4000, 0, "it is setuid");
        // `setpriv` starts a shell first, so no right of root is left when `program` starts.
        let run = Command::new("setpriv")
            .args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"])
            .args(["sh", "-c", "exec \"$0\" -c 'id -u'"])
            .arg(&program)
            .output()
            .expect("setpriv runs");
        assert!(!run.status.success(), "{}: {run:?}", program.display());
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("the mounts");
    // The closed state directory stopped the user above. `nosuid` is a second barrier.
    for name in ["disk", "merged"] {
        let point = dir.join(name).display().to_string();
        let is_there = |line: &&str| line.split(' ').nth(1) == Some(&point);
        let mount = mounts.lines().find(is_there).expect("it is mounted");
        assert!(mount.contains("nosuid,nodev"), "{mount}");
    }
    for closed in [host.state(), host.dump_dir()] {
        let mode = std::fs::metadata(&closed).expect("a directory").mode();
        assert_eq!(mode & 0o777, 0o700, "{}", closed.display());
    }
}

#[test]
fn root_inside_cannot_change_devices_of_the_host() {
    let host = TestHost::new();
    host.create("a");
    // With a process to restore, CRIU makes the mounts: masked files are then the host's /dev/null.
    host.exec("a", "nohup sleep 1000 >/dev/null 2>&1 &");
    host.kill_and_restore("a");
    let before = std::fs::metadata("/dev/null").expect("there").permissions();
    let change =
        "for f in /dev/null /proc/kcore /proc/keys /proc/timer_list; do chmod 640 $f; done";
    host.exec("a", change);
    let after = std::fs::metadata("/dev/null").expect("there").permissions();
    std::fs::set_permissions("/dev/null", before.clone()).expect("as it was");
    assert_eq!(after, before);
}
