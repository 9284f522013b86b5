//! Programs see their limits, devices, times and settings as in a plain container. A restore names
//! those for which it cannot provide that.

use std::path::PathBuf;

use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of, verdict_of};
use tidepool_cluster_tests::{PlainContainer, TestHost, build_rootfs, rootfs, run_command};

use super::PRELUDE;

/// Holds the files of its limits as Go does, one more under epoll, and works in their directory.
const HOLD_LIMITS: &str = r#"converse holder python3 -uc '
import os, select, sys, threading
threading.Thread(target=threading.Event().wait).start()
os.chdir("/sys/fs/cgroup")
names = ["memory.max", "cpu.max", "pids.max", "memory.stat"]
if os.path.isdir("memory"):
    os.chdir("memory")
    names[:3] = "memory.limit_in_bytes", "../cpu/cpu.cfs_quota_us", "../pids/pids.max"
held, epoll = [os.open(name, os.O_RDONLY) for name in names], select.epoll()
epoll.register(held.pop())
for line in sys.stdin:
    fds = held if line == "held\n" else [os.open(name, os.O_RDONLY) for name in names[:3]]
    print(*(int(os.pread(fd, 99, 0).split()[0]) for fd in fds))'"#;
const LIMITS: &str = "268435456 90000 77\n";
/// Prints the paths from which runtimes compute the place of their limits.
const LIST_CGROUP_ROOTS: &str = "{ cut -d: -f3 /proc/self/cgroup
    grep ' - cgroup' /proc/self/mountinfo | cut -d' ' -f4; } | sort -u";
/// Takes the highest descriptor and unmaps the vDSO, as valgrind does. It also has a generator of
/// OpenSSL, and has used CPU time.
const START_ODD_PROGRAM: &str = r#"converse odd python3 -uc '
import ctypes, os, resource, _hashlib, time
while time.process_time() < 0.6: pass
highest = os.dup2(1, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 1)
area = next(line for line in open("/proc/self/maps") if "[vdso]" in line)
start, end = (int(address, 16) for address in area.split()[0].split("-"))
assert ctypes.CDLL(None).munmap(ctypes.c_void_p(start), end - start) == 0
while True: os.write(highest, os.read(0, 99))'; ask odd ready"#;
const LIST_SETTINGS: &str =
    "grep -E '^(Umask|SigBlk|Cap|NoNewPrivs|THP|Cpus_allowed)' /proc/self/status
    cat /proc/self/personality; nice; ulimit -s; env | grep -Ev '^(USER|LOGNAME)=' | sort
    test $(stat -c %Hd:%Ld /etc/passwd) = $(findmnt -no MAJ:MIN /) && echo one device";

fn run_turn(host: &TestHost, sandbox: &str, script: &str) -> Value {
    let script = format!("exec 2>&1\n{PRELUDE}\n{script}");
    let done = host.cli([
        "exec",
        "--timeout",
        "300s",
        sandbox,
        "--",
        "bash",
        "-ec",
        &script,
    ]);
    let document = serde_json::from_str(&done.stdout).unwrap_or_default();
    assert_eq!(
        exit_code_of(&document),
        Some(0),
        "{}{done:?}",
        stdout_of(&document)
    );
    document
}

fn run(host: &TestHost, sandbox: &str, script: &str) -> String {
    stdout_of(&run_turn(host, sandbox, script))
}

fn run_plain(container: &PlainContainer, script: &str) -> String {
    let script = format!("{PRELUDE}\n{script}");
    let output = container
        .command(&["bash", "-ec", &script])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts a daemon with the image `suites`, and returns that root too.
pub(super) fn start_suites_host() -> (TestHost, PathBuf) {
    let chosen = std::env::var_os("TIDEPOOL_SUITES_ROOTFS");
    let root = chosen.map_or_else(|| build_rootfs("suites"), PathBuf::from);
    let host = TestHost::empty();
    host.cli(["image", "import", "suites", root.to_str().unwrap()])
        .json();
    (host, root)
}

#[test]
fn limits_are_visible_in_forks_and_with_another_layout_of_cgroups() {
    let mut host = TestHost::new();
    let create = "sandbox create a small --require-processes --memory 256MiB --cpus 0.9 --pids 77";
    host.cli(create.split(' ')).json();
    let read = run_turn(
        &host,
        "a",
        "find /sys/fs/cgroup -name memory.stat | xargs grep -q .",
    );
    assert_eq!(verdict_of(&read), "clean");
    let ask_all = format!("ask holder held; ask holder new; {LIST_CGROUP_ROOTS}");
    let expected = format!("{LIMITS}{LIMITS}/\n");
    assert_eq!(
        run(&host, "a", &format!("{HOLD_LIMITS}; {ask_all}")),
        expected
    );
    host.cli(["fork", "a", "b"]).json();
    assert_eq!(run(&host, "b", &ask_all), expected);
    host.cli(["sandbox", "rm", "a", "b"]).json();
    host.stop();
    // The next daemon lacks the hierarchy of pids, if the machine has version 1.
    let hide = "umount /sys/fs/cgroup/pids 2>/dev/null && echo hidden; true";
    let start = || {
        // SAFETY: unsharing is dangerous only for file tables, which this call does not touch.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.unwrap();
        run_command("mount", &["--make-rslave", "/"]);
        let is_hidden = !run_command("sh", &["-c", hide]).is_empty();
        host.start();
        let warning = host.cli(["restore", "b"]).json()["sandbox"]["programs_at_risk"].to_string();
        assert_eq!(warning.contains("pids.max"), is_hidden, "{warning}");
        assert_eq!(run(&host, "b", "ask holder held"), LIMITS);
        host.cli(["restore", "--force", "b"]).json();
        assert_eq!(run(&host, "b", "ask holder held"), LIMITS);
        drop(host);
    };
    std::thread::scope(|scope| scope.spawn(start).join().unwrap());
}

#[test]
fn settings_are_plain_and_a_restore_keeps_times_and_names_its_risks() {
    let host = TestHost::new();
    host.cli("sandbox create a small --require-processes".split(' '))
        .json();
    let plain = run_plain(&PlainContainer::start(rootfs()), LIST_SETTINGS);
    assert_eq!(run(&host, "a", LIST_SETTINGS), plain);
    run(&host, "a", "mkdir now dated busy; ln -s now link");
    assert_eq!(
        verdict_of(&run_turn(&host, "a", "touch busy/f; rm busy/f")),
        "clean"
    );
    for arguments in ["now", "-md 2003-04-05 dated", "-h link", "/usr/share"] {
        let touched = run_turn(&host, "a", &format!("touch {arguments}"));
        assert_eq!(verdict_of(&touched), "files", "{arguments}");
    }
    assert_eq!(run(&host, "a", START_ODD_PROGRAM), "ready\n");
    let show = "stat -c '%y %d' now dated link /usr/share; ask odd alive";
    let before = run(&host, "a", show);
    for (parent, fork) in [("a", "b"), ("b", "c")] {
        host.cli(["fork", parent, fork]).json();
        assert_eq!(run(&host, fork, show), before);
    }
    let [parent, fork] = ["a", "b"].map(|name| host.cli(["sandbox", "show", name]).json());
    assert!(parent["programs_at_risk"].is_null(), "{parent}");
    let warning = fork["programs_at_risk"].as_str().unwrap();
    for part in [
        "may draw the same random",
        "CPU clocks of \"python3\" (pid ",
    ] {
        assert!(warning.contains(part), "{warning}");
    }
    let warns_of_draws = |line: &str| {
        let restored = host.cli(line.split(' ')).json();
        let warning = restored["sandbox"]["programs_at_risk"].to_string();
        warning.contains("same random")
    };
    host.cli(["sandbox", "rm", "a"]).json();
    assert!(!warns_of_draws("restore a"));
    assert!(warns_of_draws("restore a --force"));
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn i386_programs_fuser_and_valgrind_work_as_under_plain_runc() {
    let source = include_str!("narrow_inodes.c");
    let start = format!(
        "gcc -w -m32 -idirafter /usr/include/x86_64-linux-gnu -o narrow -xc - <<'END'\n{source}END
        truncate -s 3G huge; cp /usr/lib/*-linux-gnu/libz.so.1 mapped.so
        converse mapper env LD_PRELOAD=/root/mapped.so cat
        converse checked valgrind -q cat
        converse watcher python3 -uc 'import psutil\nwhile True: print(input())'"
    );
    let show = "./narrow; for name in mapper checked watcher; do ask $name alive; done
        fuser mapped.so 2>/dev/null | wc -w";
    let (host, root) = start_suites_host();
    let expected = run_plain(&PlainContainer::start(&root), &format!("{start}\n{show}"));
    assert!(!expected.contains("= -1"), "{expected}");
    host.cli("sandbox create a suites --require-processes".split(' '))
        .json();
    assert_eq!(run(&host, "a", &format!("{start}\n{show}")), expected);
    let warning = host.cli(["fork", "a", "b"]).json()["sandbox"]["programs_at_risk"].to_string();
    assert!(warning.contains("start times"), "{warning}");
    assert_eq!(run(&host, "b", show), expected);
}
