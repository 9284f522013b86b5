//! Restores of states that once failed with real programs.

pub(crate) mod interrupted_dumps;
mod large_files;
mod memory_pages;

use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{SharedHost, TestHost};

/// Runs a script in sandbox `a` as one turn, which has to succeed.
fn run_turn(host: &TestHost, script: &str) -> Value {
    host.exec("a", script)
}

#[test]
fn file_in_a_directory_copied_up_by_a_dump_is_restored() {
    let host = TestHost::with_options(["--without-shortcut=tmpfs-archives".into()]);
    host.create("a");
    // The dump creates a directory in `/tmp`, which copies `/tmp` from the image into the upper.
    run_turn(&host, "nohup sleep 1000 >/dev/null 2>&1 &");
    run_turn(&host, "echo x > /tmp/f");
    host.kill_and_restore("a");
    run_turn(&host, "grep -qx x /tmp/f && pgrep -x sleep");
}

/// CRIU names such a file `link_remap.N`. The sandbox's own files of such names must survive.
#[test]
fn open_file_whose_hard_link_was_removed_is_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    run_turn(
        &host,
        "echo text > /tmp/one; ln /tmp/one /tmp/two
         for n in $(seq 60); do echo mine > /tmp/link_remap.$n; done
         (exec sleep 1000 3</tmp/one >/dev/null 2>&1) &
         while ! pgrep -x sleep; do :; done; rm /tmp/one",
    );
    for _ in 0..2 {
        host.kill_and_restore("a");
        run_turn(
            &host,
            "grep -qx text /proc/$(pgrep -x sleep)/fd/3 && grep -qx mine /tmp/link_remap.5 &&
             test ! -e /tmp/one && test $(ls -A /tmp | wc -l) = 61",
        );
    }
}

/// A checkpoint without a new dump reuses the last process images, so its files must fit them.
/// CRIU refuses to restore a process whose open file is missing or has another size.
#[test]
fn file_held_by_a_process_is_restored_after_others_changed_it() {
    let host = SharedHost::borrow();
    // Each case has four scripts: prepare the file, hold it, change it, check it after a restore.
    let cases = [
        (
            "mkdir -p /root/.claude/projects; echo 1 > /root/.claude/projects/log",
            "exec 3</root/.claude/projects/log",
            "echo 2 >> /root/.claude/projects/log",
            "grep -qx 2 /proc/$PID/fd/3",
        ),
        (
            "mkdir /root/dir",
            "cd /root/dir",
            "mv /root/dir /root/other",
            "test $(readlink /proc/$PID/cwd) = /root/other",
        ),
        (
            r"echo 1 > '/root/a\b'",
            r"exec 3<'/root/a\b'",
            r"echo 2 >> '/root/a\b'",
            "grep -qx 2 /proc/$PID/fd/3",
        ),
        (
            "echo 1 > /root/one; ln /root/one /root/two",
            "exec 3</root/one; rm /root/one",
            "echo 2 >> /root/two",
            "grep -qx 2 /proc/$PID/fd/3",
        ),
        (
            "echo 1 > /root/one; ln /root/one /root/two",
            "exec 3</root/one; rm /root/one",
            "rm /root/two",
            "grep -qx 1 /proc/$PID/fd/3",
        ),
    ];
    for (prepare, hold, change, check) in cases {
        let create = [
            "sandbox", "create", "a", "--image", "small", "--agent", "claude",
        ];
        host.cli(create).json();
        run_turn(&host, prepare);
        let holder = format!("({hold}; exec sleep 1000) >/dev/null 2>&1 &");
        run_turn(&host, &format!("{holder} until pgrep -x sleep; do :; done"));
        run_turn(&host, change);
        run_turn(&host, "echo x > /root/x");
        host.kill_and_restore("a");
        run_turn(&host, &format!("PID=$(pgrep -x sleep); {check}"));
        host.cli(["sandbox", "rm", "a", "--forget"]).json();
    }
}

#[test]
fn dump_of_a_process_that_starts_programs_all_the_time_succeeds() {
    let host = SharedHost::borrow();
    host.create("a");
    run_turn(
        &host,
        "cat > /root/launch.py <<'X'
import os
while True:
    os.waitpid(os.posix_spawn('/bin/true', ['true'], {}), 0)
X
         setsid python3 /root/launch.py </dev/null >/dev/null 2>&1 &",
    );
    for number in 0..25 {
        run_turn(&host, &format!("echo {number} > /root/n"));
    }
    host.kill_and_restore("a");
    run_turn(&host, "grep -qx 24 /root/n && pgrep -f '[l]aunch.py'");
}

/// Unlike `bash`, the image's `sh` keeps `/dev/tty` open, which CRIU refuses.
#[test]
fn shells_in_tmux_that_hold_dev_tty_are_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    let type_line = |session: &str, line: &str| {
        let send = format!("tmux send -t {session} '{line}; echo >/tmp/done' Enter");
        format!("{send}; timeout 60 cat /tmp/done")
    };
    // The second shell may not open its terminal by name.
    let sessions = [
        ("one", "sh"),
        (
            "two",
            "setpriv --reuid 65534 --regid 65534 --clear-groups sh",
        ),
    ];
    run_turn(&host, "mkfifo -m 666 /tmp/done");
    for (session, shell) in sessions {
        let set = type_line(session, &format!("name={session}"));
        run_turn(&host, &format!("tmux new -d -s {session} {shell}; {set}"));
    }
    run_turn(
        &host,
        "tmux send -t one 'sleep 1000' Enter; until pgrep -x sleep; do :; done",
    );
    host.kill_and_restore("a");
    // The shell needs its descriptor to take the terminal back from the interrupted job.
    run_turn(
        &host,
        "tmux send -t one C-c; while pgrep -x sleep; do :; done",
    );
    for (session, _) in sessions {
        run_turn(&host, &type_line(session, "echo $name $(tty) >/tmp/$name"));
    }
    let shown = run_turn(&host, "cat /tmp/one /tmp/two; stat -c %a /dev/pts/1");
    assert_eq!(stdout_of(&shown), "one /dev/pts/0\ntwo /dev/pts/1\n620\n");
}

/// Returns the directory in which the host mounts everything for a running sandbox.
fn read_stage(host: &TestHost, id: &str) -> String {
    let record = host.state().join(format!("run/sandboxes/{id}/record.json"));
    let record = std::fs::read(record).expect("the runtime's record");
    let record: Value = serde_json::from_slice(&record).expect("JSON");
    record["stage"].as_str().expect("a stage").to_owned()
}

/// A restore mounts the process images that the next daemon has to clear away.
#[test]
fn daemon_that_dies_during_a_restore_of_processes_starts_again() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    run_turn(&host, "nohup sleep 1000 >/dev/null 2>&1 &");
    // With the stage, since other tests mount their images at the same time.
    let images = format!("{}/images/all/userns-", read_stage(&host, &id));
    let start_restore = || {
        let mut restore = host.command(["restore", "--force", "a"]);
        let restore = restore.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        restore.expect("the command line starts")
    };
    let (mut restore, mut missed) = (start_restore(), 0);
    while !std::fs::read_to_string("/proc/self/mountinfo").is_ok_and(|m| m.contains(&images)) {
        // On a busy machine this thread can miss a whole restore.
        if let Some(ended) = restore.try_wait().expect("its status can be asked") {
            missed += 1;
            assert!(ended.success() && missed < 5, "restore {missed}: {ended}");
            restore = start_restore();
        }
    }
    host.kill();
    restore.wait().expect("it ends");
    host.start();
    if host.cli(["sandbox", "show", "a"]).json()["state"] == "dead" {
        host.cli(["restore", "a"]).json();
    }
    run_turn(&host, "pgrep -x sleep");
}

#[test]
fn daemon_with_another_store_or_a_damaged_key_refuses_to_run_and_removes_nothing() {
    let mut host = TestHost::new();
    let id = id_of(&host.create("a"));
    host.exec("a", "echo kept > /root/f");
    host.kill();

    let (store, aside) = (host.state().join("store"), host.state().join("aside"));
    std::fs::rename(&store, &aside).expect("moved away");
    let log = host.start_refused();
    assert!(log.contains("belongs to store"), "{log}");
    std::fs::remove_dir_all(&store).expect("removed");
    std::fs::rename(&aside, &store).expect("moved back");

    let key_file = host.state().join("domain.key");
    let key = std::fs::read(&key_file).expect("a key");
    let mut damaged = key.clone();
    damaged[7] ^= 1;
    std::fs::write(&key_file, damaged).expect("written");
    let log = host.start_refused();
    assert!(
        log.contains("the domain key of this host is damaged"),
        "{log}"
    );
    std::fs::write(&key_file, key).expect("written");

    assert!(!host.processes(&id).is_empty(), "the sandbox runs on");
    host.start();
    assert_eq!(stdout_of(&host.exec("a", "cat /root/f")), "kept\n");
}

#[test]
fn sandbox_resolves_its_own_host_name() {
    let host = SharedHost::borrow();
    host.create("a");
    let resolve = "python3 -c 'import socket; print(socket.gethostbyname(socket.gethostname()))'";
    assert_eq!(stdout_of(&host.exec("a", resolve)), "127.0.0.1\n");
    host.cli(["fork", "a", "b"]).json();
    assert_eq!(stdout_of(&host.exec("b", resolve)), "127.0.0.1\n");
}

#[test]
fn dead_sandbox_is_restored_into_the_room_of_its_old_files() {
    let host = TestHost::with_disk(2000);
    host.create("a");
    host.exec("a", "head -c 300000000 /dev/urandom > /root/big");
    // 400 MiB do not hold the restored file and the store's reserve, so the old files must go.
    let disk = rustix::fs::statvfs(host.state()).expect("the disk");
    let filler = std::fs::File::create(host.state().join("filler")).expect("made");
    let free = disk.f_bavail * disk.f_frsize;
    let flags = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&filler, flags, 0, free - (400 << 20)).expect("space");
    host.kill_and_restore("a");
    let size = "test $(stat -c %s /root/big) = 300000000";
    host.exec("a", size);
}

#[test]
fn hooks_run_before_checkpoints_and_after_restores() {
    let host = SharedHost::borrow();
    host.create("a");
    let write_hooks = "mkdir -p /etc/tidepool && cd /etc/tidepool &&
        printf '#!/bin/sh\necho restored >> /root/log' > on-restore &&
        printf '#!/bin/sh\ncat /root/unsaved > /root/saved' > before-checkpoint &&
        chmod +x *; echo 1 > /root/unsaved; sleep 1000 >/dev/null 2>&1 &";
    run_turn(&host, write_hooks);
    host.cli(["restore", "--force", "a"]).json();
    let show = "cat /root/log /root/saved";
    assert_eq!(stdout_of(&host.exec("a", show)), "restored\n1\n");
    host.cli(["fork", "a", "b"]).json();
    assert_eq!(stdout_of(&host.exec("b", show)), "restored\nrestored\n1\n");
}

#[test]
fn fork_has_its_own_host_name_and_machine_id() {
    const PARENT_ID: &str = "0123456789abcdef0123456789abcdef";
    let host = SharedHost::borrow();
    host.create("a");
    run_turn(&host, &format!("echo {PARENT_ID} > /etc/machine-id"));
    let show = "cat /proc/sys/kernel/hostname /etc/machine-id";
    host.cli(["restore", "--force", "a"]).json();
    assert_eq!(
        stdout_of(&host.exec("a", show)),
        format!("a\n{PARENT_ID}\n")
    );
    // The new id must reach processes that live on.
    run_turn(&host, "sleep 1000 >/dev/null 2>&1 &");
    host.cli(["fork", "a", "b"]).json();
    let fork = stdout_of(&host.exec("b", show));
    let machine_id = fork.strip_prefix("b\n").expect("its own name").trim();
    assert_eq!(machine_id.len(), 32, "{fork}");
    assert_ne!(machine_id, PARENT_ID);
}

/// A restored process takes its locks again before it runs, but its timer is already firing.
#[test]
fn lock_of_a_process_that_gets_signals_all_the_time_is_restored() {
    let host = TestHost::new();
    host.create("a");
    let program = "import fcntl, mmap, signal
signal.signal(signal.SIGALRM, lambda *_: None)
file = open('/root/db', 'r+b')
memory = mmap.mmap(file.fileno(), 0)
fcntl.lockf(file, fcntl.LOCK_EX)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
open('/root/ready', 'w')
while True: signal.pause()";
    let start = format!(
        "echo 1 > /root/db; echo \"{program}\" > /root/locker.py
         python3 /root/locker.py >/dev/null 2>&1 &
         while ! test -e /root/ready; do :; done"
    );
    run_turn(&host, &start);
    let is_locked = "! python3 -c \"import fcntl
fcntl.lockf(open('/root/db', 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB)\" 2>/dev/null";
    for _ in 0..3 {
        host.kill_and_restore("a");
        run_turn(&host, is_locked);
    }
}

#[test]
fn move_and_chmod_in_shared_memory_are_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    run_turn(&host, "mkdir /dev/shm/a; touch /dev/shm/a/b");
    run_turn(&host, "mv /dev/shm/a/b /dev/shm/b");
    host.kill_and_restore("a");
    run_turn(&host, "test -e /dev/shm/b");
    run_turn(&host, "chmod 700 /dev/shm");
    host.kill_and_restore("a");
    run_turn(&host, "test $(stat -c %a /dev/shm) = 700");
}

#[test]
fn large_process_whose_name_is_not_utf8_is_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    let hold = r#"python3 -c 'import os, time
open("/proc/self/comm", "wb", 0).write(b"odd\xff")
memory = b"x" * (100 << 20)
os.fork() or time.sleep(1000)'"#;
    run_turn(&host, hold);
    host.kill_and_restore("a");
    run_turn(&host, "grep -aq ^odd /proc/[0-9]*/comm");
}

#[test]
fn writes_through_a_mapping_at_a_low_address_are_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    let serve = r#"cd /root; mkfifo ask done; echo 0 >f; python3 -c 'import ctypes, os
page = ctypes.CDLL(None).mmap(0x200000, 4096, 3, 1, os.open("f", os.O_RDWR), 0)
assert page == 0x200000
if os.fork() == 0:
    while True:
        ctypes.memmove(page, open("ask", "rb").read(), 1)
        open("done", "w").close()'"#;
    run_turn(&host, serve);
    for digit in 1..=3 {
        run_turn(&host, &format!("echo {digit} >/root/ask; cat /root/done"));
    }
    host.kill_and_restore("a");
    run_turn(&host, "grep -qx 3 /root/f");
}

#[test]
fn second_waiting_datagram_is_restored() {
    let host = SharedHost::borrow();
    host.create("a");
    let run_python = |code: &str| {
        let socket = "import os, socket; s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)";
        run_turn(&host, &format!("python3 -c '{socket}; {code}'"))
    };
    run_python(
        r#"s.bind("\0log"); os.mkfifo("/out"); s.setblocking(False)
os.fork() or open("/out", "wb", 0).write(s.recv(1) + s.recv(1))"#,
    );
    run_python(r#"s.sendto(b"1", "\0log")"#);
    run_python(r#"s.sendto(b"2", "\0log")"#);
    host.kill_and_restore("a");
    assert_eq!(stdout_of(&run_turn(&host, "cat /out")), "12");
}
