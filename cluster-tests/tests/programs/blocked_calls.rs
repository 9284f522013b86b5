//! Blocked system calls end as in a plain container, whichever way their threads were stopped.

use rustix::process::{Pid, Signal, kill_process};
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::plain_runc::PlainContainer;
use tidepool_cluster_tests::{SharedHost, TestHost, rootfs, wait_until};

const TABLE: &str = include_str!("blocked_calls.py");
/// The results under plain runc. The guests compare with them too.
const RESULTS: &str = include_str!("blocked_calls.txt");

fn run_python(host: &TestHost, sandbox: &str, source: &str, arguments: &[&str]) -> String {
    let exec = [
        "exec",
        "--timeout",
        "120s",
        sandbox,
        "--",
        "python3",
        "-c",
        source,
    ];
    let done = host.cli(exec.iter().chain(arguments));
    let document = serde_json::from_str(&done.stdout).unwrap_or_default();
    assert_eq!(exit_code_of(&document), Some(0), "{done:?}\n{}", host.log());
    stdout_of(&document).to_string()
}

/// Returns the sandbox's id.
fn create_box(host: &TestHost) -> String {
    let create = "sandbox create box --image small --require-processes";
    host.cli(create.split(' ')).json()["id"]
        .as_str()
        .unwrap()
        .into()
}

fn stop_in_all_ways(host: &TestHost) {
    for command in [
        "sandbox pause box",
        "sandbox resume box",
        "checkpoint create box",
    ] {
        host.cli(command.split(' ')).json();
    }
}

fn assert_plain_results(host: &TestHost, sandbox: &str) {
    let found = run_python(host, sandbox, TABLE, &["finish"]);
    let wrong = found.lines().zip(RESULTS.lines()).filter(|(a, b)| a != b);
    let wrong = Vec::from_iter(wrong);
    assert!(found == RESULTS, "{sandbox}: {wrong:#?}\n{}", host.log());
}

#[test]
fn expected_results_are_those_of_plain_runc() {
    let plain = PlainContainer::start(rootfs());
    let run = |step| plain.command(&["python3", "-c", TABLE, step]).output();
    assert!(run("start").unwrap().status.success());
    let found = run("finish").unwrap().stdout;
    assert_eq!(String::from_utf8_lossy(&found), RESULTS);
}

#[test]
fn calls_go_on_after_dumps_pauses_and_restores() {
    let host = TestHost::new();
    create_box(&host);
    run_python(&host, "box", TABLE, &["start"]);
    // The rollback goes to the first interruption, and the fork comes from a later one.
    let first = host.cli(["checkpoint", "list", "box"]).json();
    let first = first
        .as_array()
        .unwrap()
        .iter()
        .max_by_key(|c| c["turn"].as_u64());
    let first = first.unwrap()["id"].as_str().unwrap();
    stop_in_all_ways(&host);
    host.cli(["fork", "box", "fork"]).json();
    for sandbox in ["box", "fork"] {
        assert_eq!(
            run_python(&host, sandbox, TABLE, &["rest"]),
            "shorter\nshorter\n"
        );
        assert_plain_results(&host, sandbox);
    }
    host.cli(["rollback", "box", "--to", first]).json();
    assert_eq!(
        run_python(&host, "box", TABLE, &["rest"]),
        "shorter\nshorter\n"
    );
    assert_plain_results(&host, "box");
    assert!(!host.log().contains("cannot continue"), "{}", host.log());
}

#[test]
fn calls_go_on_without_ebpf() {
    let host = TestHost::with_options(["--probes".into(), "walk".into()]);
    create_box(&host);
    run_python(&host, "box", TABLE, &["start"]);
    stop_in_all_ways(&host);
    assert_plain_results(&host, "box");
}

#[test]
fn random_bytes_are_whole_after_dumps_and_pauses() {
    let host = SharedHost::borrow();
    create_box(&host);
    run_python(&host, "box", TABLE, &["start", "generates"]);
    stop_in_all_ways(&host);
    assert_eq!(
        run_python(&host, "box", TABLE, &["finish"]),
        "generates read: 2097152; None\ngenerates getrandom: 2097152; None\n"
    );
}

/// Starts a process whose main thread makes a call, and returns its pid once that is blocked.
fn start_blocked(host: &TestHost, id: &str, statement: &str, numbers: &[&str]) -> u32 {
    let source = format!(
        "import ctypes, os, signal\n\
         if os.fork(): os._exit(0)\n\
         os.closerange(0, 3); c = ctypes.CDLL(None); signal.signal(10, lambda *_: None)\n\
         {statement}"
    );
    let before = host.processes(id);
    run_python(host, "box", &source, &[]);
    let pid = host
        .processes(id)
        .into_iter()
        .find(|pid| !before.contains(pid));
    let pid = pid.expect("the call has not ended");
    wait_until("the call is blocked", || {
        let call = std::fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap();
        numbers.contains(&call.split(' ').next().unwrap())
    });
    pid
}

#[test]
fn main_threads_sleep_on_and_signal_during_a_dump_ends_their_calls() {
    let host = SharedHost::borrow();
    let id = create_box(&host);
    let pids = [
        start_blocked(&host, &id, "c.pause()", &["34"]),
        start_blocked(&host, &id, "c.sleep(7200)", &["230", "219"]),
        start_blocked(&host, &id, "c.poll(None, 0, -1)", &["7", "219"]),
    ];
    stop_in_all_ways(&host);
    host.exec("box", "true");
    assert_eq!(host.processes(&id).len(), 1 + pids.len());
    host.cli(["sandbox", "pause", "box"]).json();
    host.cli(["checkpoint", "create", "box"]).json();
    for pid in pids {
        kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::USR1).unwrap();
    }
    host.cli(["sandbox", "resume", "box"]).json();
    wait_until("the calls have ended", || host.processes(&id).len() == 1);
}

#[test]
fn timed_wait_goes_on_in_a_process_that_has_reserved_its_low_addresses() {
    let host = TestHost::new();
    let id = create_box(&host);
    let statement = "assert c.mmap(0x10000, 0x3f0000, 0, 0x100022, -1, 0) == 0x10000\n\
        c.epoll_wait(c.epoll_create(1), ctypes.create_string_buffer(16), 1, 7200000)";
    start_blocked(&host, &id, statement, &["232"]);
    stop_in_all_ways(&host);
    host.cli(["restore", "box", "--force"]).json();
    host.exec("box", "true");
    assert_eq!(host.processes(&id).len(), 2);
    assert!(!host.log().contains("cannot continue"), "{}", host.log());
}

fn assert_32_bit_calls_are_reported(host: &TestHost) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a.c"), include_str!("narrow_calls.c")).unwrap();
    let options = "-m32 -static -nostdlib -fno-pie -fno-stack-protector -s a.c";
    let mut cc = std::process::Command::new("cc");
    let built = cc.args(options.split(' ')).current_dir(&dir).status();
    assert!(built.unwrap().success());
    let program = std::fs::read(dir.path().join("a.out")).unwrap();
    let source = format!(
        "import os, pathlib\n\
         path = pathlib.Path('/tmp/narrow'); path.write_bytes(bytes({program:?}))\n\
         path.chmod(0o755); os.execv(path, [path])"
    );
    let done = host.cli(["exec", "box", "--", "python3", "-c", &source]);
    assert!(done.stdout.contains("a freeze cut short"), "{done:?}");
    // The evidence of a turn is too short for all of them.
    let log = host.log();
    for number in [102, 146, 345] {
        let warning = format!("system call {number} of");
        assert!(log.contains(&warning), "{number}: {log}");
    }
}

#[test]
fn calls_go_on_after_freezes_without_dumps_and_traced_call_is_reported() {
    let host = TestHost::new();
    host.create("box");
    // A tracer keeps all dumps from the sandbox. Its child is in the middle of a write.
    let tracer = "import ctypes, os, select, signal\n\
        reader, writer = os.pipe()\n\
        if os.fork(): select.select([reader], [], []); os._exit(0)\n\
        os.closerange(0, 3)\n\
        if not os.fork(): ctypes.CDLL(None).ptrace(0, 0, 0, 0); os.write(writer, bytes(1 << 20))\n\
        signal.pause()";
    let traced = host.cli(["exec", "box", "--", "python3", "-c", tracer]);
    let warning = "a freeze cut short system call 1 of";
    assert!(traced.stdout.contains(warning), "{traced:?}");
    let tracer = tracer.replace(
        "write(writer, bytes(1 << 20))",
        "writev(writer, [bytes(1 << 20)])",
    );
    let traced = host.cli(["exec", "box", "--", "python3", "-c", &tracer]);
    assert!(host.log().contains("system call 20 of"), "{traced:?}");
    assert_32_bit_calls_are_reported(&host);
    run_python(&host, "box", TABLE, &["start"]);
    for verb in ["pause", "resume"] {
        host.cli(["sandbox", verb, "box"]).json();
    }
    let rest = run_python(&host, "box", TABLE, &["rest"]);
    assert_eq!(rest, "shorter\nshorter\n");
    assert_plain_results(&host, "box");
}
