//! Every kind of effect through the daemon: verdict and evidence of its turn, and its restore.
//!
//! The inspector's tests cover each operation on its own.
//! docs/reference/effects.md lists all effects and
//! tests.

use std::ffi::OsString;
use std::process::Command;

use serde_json::Value;
use tidepool_cluster_tests::kernel::{best_probe_set, limit_probe_set};
use tidepool_cluster_tests::output::{
    EXIT_INVALID, assert_script_failed, id_of, stdout_of, verdict_of,
};
use tidepool_cluster_tests::{SharedHost, TestHost, program};

fn start_host_with_probes(set: &str) -> TestHost {
    TestHost::with_options(["--probes".into(), OsString::from(set)])
}

/// Runs a script that must succeed, in a turn that must get one of the `expected` verdicts.
fn run_turn(host: &TestHost, script: &str, expected: &[&str]) -> Value {
    let done = host.exec("a", script);
    assert!(
        expected.contains(&verdict_of(&done)),
        "{script}: not {expected:?}: {done}\n{}",
        host.log()
    );
    done
}

/// Repeats a script that changes nothing until its verdict is `clean`. On a busy machine, threads
/// may be slow to sleep again after a dump, and then the next turn dumps once more.
fn wait_until_clean(host: &TestHost, script: &str) {
    let is_clean = |_| verdict_of(&run_turn(host, script, &["clean", "processes"])) == "clean";
    assert!((0..10).any(is_clean), "no turn is clean: {script}");
}

fn evidence(exec: &Value, list: &str) -> String {
    exec["turn"]["evidence"][list].to_string()
}

/// A sleeping process with an open fifo and a listening port, whose state other processes change.
const SLEEPER: &str = r#"
import ctypes, mmap, os, signal, socket
os.mkfifo("/root/fifo")
fifo = os.open("/root/fifo", os.O_RDWR)
s = socket.socket(); s.bind(("127.0.0.1", 9100)); s.listen(8)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
held = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
held[:5] = b"still"
open("/root/at", "w").write(str(ctypes.addressof(ctypes.c_char.from_buffer(held))))
open("/root/ready", "w").write(str(os.getpid()))
while True:
    signal.pause()
"#;

fn start_sleeper(host: &TestHost) {
    let start = format!(
        "cat > /root/sleeper.py <<'X'\n{SLEEPER}X\nsetsid python3 /root/sleeper.py </dev/null >/dev/null 2>&1 &\n\
         for i in $(seq 200); do test -s /root/ready && exit 0; sleep 0.05; done; exit 1"
    );
    run_turn(host, &start, &["full"]);
}

/// On a kernel that is too old for `wanted`, it tests the set that a host would choose.
fn check_restored_effects(wanted: &str) {
    let set = limit_probe_set(wanted);
    let mut host = start_host_with_probes(set);
    let shown = host.cli(["host", "show"]).json();
    assert_eq!(shown["probe_set"], set, "{shown}");
    let id = id_of(&host.create("a"));

    run_turn(&host, "cat /etc/hostname; ls / >/dev/null", &["clean"]);
    let made = "mkdir -p /root/d/e /root/links && echo data > /root/d/e/f && ln /root/d/e/f /root/links/g && ln -s nowhere /root/s && mkfifo /root/p";
    run_turn(&host, made, &["files"]);
    run_turn(
        &host,
        "mv /root/d /root/moved && rm -rf /usr/share/doc /etc/hostname; mkdir -p /opt/x && rm -rf /opt && mkdir /opt",
        &["files"],
    );
    let stamps = "chmod 751 /root/moved/e && chown 12:34 /root/s -h && touch -d 2001-02-03T04:05:06 /root/links/g && truncate -s 1M /root/sparse";
    run_turn(&host, stamps, &["files"]);
    let xattr = "python3 -c 'import os; os.setxattr(\"/root/links/g\", \"user.k\", b\"v\")'";
    run_turn(&host, xattr, &["files"]);
    let mapped = "python3 -c 'import mmap; f = open(\"/root/sparse\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[5000:5003] = b\"map\"'";
    run_turn(&host, mapped, &["files"]);
    run_turn(&host, "head -c 3 /dev/zero >> /root/links/g", &["files"]);
    // No net effect.
    for nothing in [
        "touch /root/x && rm /root/x",
        "mkdir /root/y && rmdir /root/y",
        "cp -p /root/links/g /root/keep && rm /root/keep",
        "cat /root/links/g > /dev/null; sh -c 'exit 0'; sleep 0.01",
        "mv /root/s /root/t && mv /root/t /root/s",
    ] {
        run_turn(&host, nothing, &["clean"]);
    }
    // A process and a memory-backed file.
    start_sleeper(&host);
    run_turn(&host, "echo shared > /dev/shm/m", &["processes", "full"]);
    let state = "cd /root && find . -printf '%p %y %m %U:%G %s %T@ %l\n' | grep -v '^\\. ' | sort; cat moved/e/f links/g; od -An -c -j 5000 -N 3 sparse; cat /dev/shm/m; kill -0 $(cat ready) && echo alive; ls -A /opt /etc/hostname /usr/share/doc 2>&1; python3 -c 'import os; print(os.getxattr(\"/root/links/g\", \"user.k\"))'";
    let before = host.exec("a", state);
    host.kill();
    host.kill_sandbox(&id);
    host.delete_sandbox_files(&id);
    host.start();
    let restored = host.cli(["restore", "a"]).json();
    assert_eq!(restored["processes_restored"], 1, "{restored}");
    let after = host.exec("a", state);
    let before = stdout_of(&before);
    assert_eq!(before, stdout_of(&after));
    assert!(before.len() > 300, "{before}");
}

#[test]
fn effects_are_restored_with_ctime_probes() {
    check_restored_effects("ctime");
}

#[test]
fn effects_are_restored_with_ext4_probes() {
    check_restored_effects("ext4");
}

#[test]
fn effects_are_restored_with_syscalls_probes() {
    check_restored_effects("syscalls");
}

#[test]
fn effects_are_restored_with_a_walk() {
    check_restored_effects("walk");
}

#[test]
fn probe_set_is_chosen_automatically_or_by_name() {
    let host = start_host_with_probes("auto");
    let shown = host.cli(["host", "show"]).json();
    assert_eq!(shown["probe_set"], best_probe_set(), "{shown}");
    let checked = Command::new(program("tidepool-host"))
        .args(["--check", "--probes", "walk"])
        .output()
        .expect("it runs");
    let said = String::from_utf8_lossy(&checked.stdout).into_owned();
    assert!(said.contains("probes: walk"), "{said}");
}

#[test]
fn change_to_a_sleeping_process_by_another_one_is_captured() {
    let host = TestHost::new();
    host.create("a");
    start_sleeper(&host);
    // It keeps sleeping, also after a dump, so no further dump is needed.
    for _ in 0..3 {
        wait_until_clean(&host, "true");
    }
    for (change, evidence_text) in [
        (
            "python3 -c 'import os; f = os.open(\"/root/fifo\", os.O_RDWR); os.write(f, b\"left behind\")'",
            "fifo",
        ),
        (
            "python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", 9100))'",
            "socket:",
        ),
        ("kill -USR1 $(cat /root/ready)", "signals"),
        (
            "python3 -c 'import resource; resource.prlimit(int(open(\"/root/ready\").read()), resource.RLIMIT_NOFILE, (77, 77))'",
            "limits",
        ),
        (
            "python3 -c 'import os; at = int(open(\"/root/at\").read()); os.pwrite(os.open(\"/proc/%s/mem\" % open(\"/root/ready\").read(), os.O_RDWR), b\"poked\", at)'",
            "memory of process",
        ),
    ] {
        let seen = run_turn(&host, change, &["processes", "full"]);
        let said = evidence(&seen, "processes");
        assert!(
            said.contains("process ") && said.contains(evidence_text),
            "{change}: {seen}"
        );
        wait_until_clean(&host, "true");
    }
    // The stop may hit the process outside a system call. Then each turn dumps it again, so the
    // turns after the stop may get either verdict.
    let state =
        |state: &str| format!("read -r a b s c < /proc/$(cat /root/ready)/stat; [ $s = {state} ]");
    run_turn(
        &host,
        "kill -STOP $(cat /root/ready)",
        &["processes", "full"],
    );
    for _ in 0..3 {
        run_turn(&host, &state("T"), &["clean", "processes"]);
    }
    let restored = host.kill_and_restore("a");
    assert_eq!(restored["processes_restored"], 1, "{restored}");
    host.exec("a", &state("T"));
    let peek = "python3 -c 'import os; at = int(open(\"/root/at\").read()); print(os.pread(os.open(\"/proc/%s/mem\" % open(\"/root/ready\").read(), os.O_RDONLY), 5, at) == b\"poked\")' | grep True";
    host.exec("a", peek);
    run_turn(&host, &state("T"), &["clean", "processes"]);
    run_turn(
        &host,
        "kill -CONT $(cat /root/ready)",
        &["processes", "full"],
    );
    wait_until_clean(&host, &state("S"));
    run_turn(
        &host,
        "kill -9 $(cat /root/ready); sleep 0.1",
        &["processes", "full"],
    );
    wait_until_clean(&host, "true");
}

#[test]
fn change_of_memory_files_and_ipc_objects_is_captured() {
    let host = SharedHost::borrow();
    host.create("a");
    run_turn(&host, "echo x > /dev/shm/x", &["processes", "full"]);
    run_turn(&host, "cat /dev/shm/x", &["clean"]);
    run_turn(&host, "echo y > /dev/shm/x", &["processes", "full"]);
    run_turn(&host, "rm /dev/shm/x", &["processes", "full"]);
    run_turn(&host, "true", &["clean"]);
    // The contents of IPC objects cannot be read from outside, so they count as changed at every
    // turn.
    let shm = "python3 -c 'import ctypes; print(ctypes.CDLL(None).shmget(77, 4096, 0o1600))'";
    for _ in 0..2 {
        run_turn(&host, shm, &["processes", "full"]);
    }
    let gone = "python3 -c 'import ctypes; c = ctypes.CDLL(None); assert c.shmctl(c.shmget(77, 0, 0), 0, None) == 0'";
    run_turn(&host, gone, &["processes", "full"]);
    run_turn(&host, "true", &["clean"]);
}

/// Asks the kernel for a pair of links, as `ip link add type veth` would. The root has no `ip`.
const ADD_LINK: &str = r#"python3 -c '
import os, socket, struct, sys
NEW_LINK, REQUEST_ACK_CREATE, LINK_INFO, KIND = 16, 0x405, 18, 1
body = bytes(16) + struct.pack("4H4s", 12, LINK_INFO, 8, KIND, b"veth")
link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
link.send(struct.pack("IHH8x", 16 + len(body), NEW_LINK, REQUEST_ACK_CREATE) + body)
[error] = struct.unpack_from("i", link.recv(4096), 16)
sys.exit(error and os.strerror(-error))'"#;
/// Without the filter of system calls, this empty write would succeed.
const WRITE_MEMORY: &str = r#"python3 -c '
import ctypes, os, sys
failed = ctypes.CDLL(None, use_errno=True).process_vm_writev(os.getpid(), 0, 0, 0, 0, 0)
sys.exit(failed and os.strerror(ctypes.get_errno()))'"#;
/// Opens the limit of memory for writing, with either version of cgroups.
const OPEN_LIMIT: &str = "cd /sys/fs/cgroup
    for limit in memory.max memory/memory.limit_in_bytes; do
        if [ -e $limit ]; then : >>$limit; fi
    done";

#[test]
fn change_of_mounts_namespaces_or_kernel_settings_is_refused() {
    const NOT_PERMITTED: &str = "Operation not permitted";
    const DENIED: &str = "Permission denied";
    let host = TestHost::new();
    host.create("a");
    for (refused, reason) in [
        ("mount -t tmpfs none /mnt", "permission denied"),
        ("unshare -m true", NOT_PERMITTED),
        ("unshare -r true", NOT_PERMITTED),
        (ADD_LINK, NOT_PERMITTED),
        ("hostname other", "you must be root"),
        (": >>/proc/sys/kernel/hostname", DENIED),
        (OPEN_LIMIT, DENIED),
        ("mkdir /sys/fs/cgroup/x", "Read-only file system"),
        (WRITE_MEMORY, NOT_PERMITTED),
    ] {
        let done = host.try_exec("a", refused);
        assert_script_failed(&done, reason);
        // The command may create a lock file.
        assert!(
            matches!(verdict_of(&done), "clean" | "files"),
            "{refused}: {done}"
        );
        let named = evidence(&done, "not_covered");
        assert_eq!(named, "[]", "{refused}: {done}");
    }
}

#[test]
fn mounted_host_directory_is_named_as_not_covered() {
    let host = SharedHost::borrow();
    let dir = tempfile::tempdir().expect("a directory");
    let mount = format!("{}:/host", dir.path().display());
    let args = [
        "sandbox", "create", "a", "--image", "small", "--mount", &mount,
    ];
    let created = host.cli(args).json();
    assert!(
        created["not_covered"].to_string().contains("/host"),
        "{created}"
    );
    let seen = run_turn(&host, "echo x > /host/f", &["clean"]);
    assert!(evidence(&seen, "not_covered").contains("/host"), "{seen}");
    assert_eq!(
        std::fs::read(dir.path().join("f")).expect("written"),
        b"x\n"
    );
}

#[test]
fn change_of_ignored_paths_alone_creates_no_checkpoint() {
    let host = TestHost::with_options(["--ignore".into(), "*.pyc".into()]);
    let args = [
        "sandbox",
        "create",
        "a",
        "--image",
        "small",
        "--ignore",
        "/root/.cache/",
        "--agent",
        "claude",
    ];
    let created = host.cli(args).json();
    let rules = created["ignore"].to_string();
    assert!(
        ["*.pyc", "/root/.cache/", "**/.claude/projects/"]
            .iter()
            .all(|r| rules.contains(r)),
        "{created}"
    );
    assert_eq!(created["agent"], "claude", "{created}");
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["ignore"], created["ignore"]);

    run_turn(
        &host,
        "mkdir -p /root/.cache /root/.claude && echo one > /root/f && echo 1 > /root/.claude/settings.json",
        &["files"],
    );
    let ignored = run_turn(
        &host,
        "echo x > /root/.cache/x; mkdir -p /srv; echo x > /root/m.pyc",
        &["files", "clean"],
    );
    if verdict_of(&ignored) == "clean" {
        assert!(
            evidence(&ignored, "reasons").contains("ignored"),
            "{ignored}"
        );
    }
    let ignored = run_turn(
        &host,
        "mkdir -p /root/.claude/projects/p && echo l >> /root/.claude/projects/p/1.jsonl; echo y > /root/.cache/y; echo z > /root/m.pyc",
        &["clean"],
    );
    let said = evidence(&ignored, "reasons");
    assert!(
        said.contains("ignored") && said.contains(".claude/projects"),
        "{ignored}"
    );
    run_turn(&host, "echo 2 > /root/.claude/settings.json", &["files"]);

    // A new modification time is a change: make depends on it.
    for change in ["echo one > /root/f", "touch /root/f"] {
        let show = "stat -c %y /root/f";
        let changed = run_turn(&host, &format!("{change}; {show}"), &["files"]);
        host.kill_and_restore("a");
        assert_eq!(
            host.exec("a", show)["stdout_base64"],
            changed["stdout_base64"]
        );
    }
    run_turn(&host, "touch -d 2001-02-03T04:05:06 /root/f", &["files"]);
    run_turn(&host, ": > /root/stamp", &["files"]);
    run_turn(&host, "sleep 0.02; touch /root/stamp", &["files"]);
    // The next checkpoint includes the ignored changes.
    run_turn(&host, "echo two > /root/f", &["files"]);
    host.kill_and_restore("a");
    host.exec(
        "a",
        "cat /root/.cache/y /root/f /root/.claude/projects/p/1.jsonl",
    );

    for (option, value, why) in [
        ("--ignore", "[z-a]", "cannot be understood"),
        ("--agent", "nobody", "is known"),
    ] {
        let refused = host.cli(["sandbox", "create", "b", "--image", "small", option, value]);
        assert_eq!(refused.code, EXIT_INVALID, "{refused:?}");
        assert!(format!("{refused:?}").contains(why), "{refused:?}");
    }
}
