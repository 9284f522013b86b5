//! A daemon dies during a dump, and the next daemon meets the CRIU that is still at work.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{TestHost, send_signal, wait_until};

/// With this option CRIU copies the memory itself, which takes long enough to meet it.
pub(crate) const SLOW_DUMPS: &str = "--without-shortcut=write-tracking";

/// Returns the CRIU that is writing the memory of a sandbox, if one is.
fn find_dumping_criu(host: &TestHost, id: &str) -> Option<u32> {
    let dumps = std::fs::read_dir(host.dump_dir()).ok()?;
    dumps
        .flatten()
        .find(|dir| dir.path().join("images/pages-1.img").exists())?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", host.processes(id).first()?));
    let status = status.ok()?;
    let tracer = status
        .lines()
        .find_map(|line| line.strip_prefix("TracerPid:"))?;
    tracer.trim().parse().ok().filter(|pid| *pid != 0)
}

/// Starts a turn in the sandbox `a`, and stops CRIU in its dump. Returns the turn and CRIU's pid.
pub(crate) fn stop_criu_in_a_dump(host: &TestHost, id: &str) -> (Child, u32) {
    let large = "python3 -c 'import os, time; x = b\"x\" * (400 << 20); os.fork() or time.sleep(999)' \
        >/dev/null 2>&1";
    let mut turn = host.command(["exec", "a", "--", "sh", "-c", large]);
    let turn = turn.stdout(Stdio::piped()).spawn().expect("it runs");
    let mut criu = None;
    wait_until("CRIU dumps", || {
        criu = find_dumping_criu(host, id);
        criu.is_some()
    });
    let criu = criu.expect("it was found");
    send_signal("-STOP", criu);
    (turn, criu)
}

/// A host without a daemon, whose sandbox `a` has a counter and is held by a stopped CRIU.
struct InterruptedDump {
    /// It is in CRIU's process group. Otherwise the kernel would end that stopped, orphaned group.
    companion: Child,
    host: TestHost,
    id: String,
    criu: u32,
}

impl InterruptedDump {
    fn prepare() -> Self {
        let mut host = TestHost::with_options([SLOW_DUMPS.into()]);
        let id = id_of(&host.create("a"));
        start_counter(&host, "a");
        let (mut turn, criu) = stop_criu_in_a_dump(&host, &id);
        let mut companion = Command::new("cat");
        companion.stdin(Stdio::piped()).process_group(criu as i32);
        let companion = companion.spawn().expect("it runs");
        host.kill();
        turn.kill().expect("it can be killed");
        turn.wait().expect("it ends");
        Self {
            companion,
            host,
            id,
            criu,
        }
    }
}

#[test]
fn daemon_adopts_a_sandbox_only_after_the_dump_of_the_earlier_daemon() {
    let mut dump = InterruptedDump::prepare();
    let host = &mut dump.host;
    let init = host.processes(&dump.id)[0];
    host.spawn();
    wait_until("the daemon waits for CRIU", || {
        let log = host.log();
        assert!(!log.contains("adopt"), "{log}");
        log.contains("waiting for a dump or restore of an earlier daemon")
    });
    send_signal("-CONT", dump.criu);
    wait_until("the daemon answers", || host.cli(["status"]).code == 0);
    assert_eq!(ask_counter(host, "a"), Some(2));
    assert!(host.processes(&dump.id).contains(&init), "{}", host.log());
    host.kill_and_restore("a");
    assert_eq!(ask_counter(host, "a"), Some(3));
}

/// Such a CRIU may wait for ever, and keeps the sandbox's disk and image in use.
#[test]
fn daemon_ends_the_dump_of_the_earlier_daemon_if_its_sandbox_is_dead() {
    let mut dump = InterruptedDump::prepare();
    dump.host.kill_sandbox(&dump.id);
    dump.host.start();
    drop(dump.companion.stdin.take());
    let ended = dump.companion.wait().expect("it ends");
    assert_eq!(ended.signal(), Some(Signal::KILL.as_raw()), "{ended}");
    dump.host.wait_until_dead("a");
    dump.host.cli(["restore", "a"]).json();
    assert_eq!(ask_counter(&dump.host, "a"), Some(2));
}
