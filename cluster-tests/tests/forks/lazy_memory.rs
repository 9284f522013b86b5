//! Restored processes that get their memory when they touch it.

mod eager;
mod untracked;

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use tidepool_cluster_tests::kernel::check_shortcut;
use tidepool_cluster_tests::output::{CommandOutput, id_of, stdout_of};
use tidepool_cluster_tests::{TestHost, run_command, wait_until};

use crate::round_trips::count_parts;

const HEAP_KIB: u64 = 32 << 10;
/// The packs of the check `grow`.
const BULK_PACKS: usize = 48;
/// Between these two commands, checkpoints lack the processes.
const START_TRACER: &str = "(python3 -c 'import ctypes, os; ctypes.CDLL(None).ptrace(0, 0, 0, 0); \
     os.mkfifo(\"/end\"); open(\"/end\")'; rm /end) > /dev/null 2>&1 &\n\
     until [ -p /end ]; do sleep 0.02; done";
const END_TRACER: &str = ": > /end; while [ -p /end ]; do sleep 0.02; done";

/// With this option, a host uses only the calls of Linux 6.1.
const UNTRACKED: &str = "--without-shortcut=write-tracking";

fn start_heap() -> TestHost {
    start_heap_with(&[])
}

/// Starts `heap.py` in a sandbox named `parent`, on a host with these options.
fn start_heap_with(options: &[&str]) -> TestHost {
    // A host that is short of space keeps no staged images. On a slow machine, a dump of an idle
    // fork could be under way when a test kills the daemon, and would leave that fork frozen.
    let own = ["--keep-disk=1G", "--checkpoint-idle-after=0s"];
    let host = TestHost::with_options(own.iter().chain(options).map(Into::into));
    host.create("parent");
    let program = include_str!("heap.py");
    let start = format!(
        "cat > /heap.py <<'END'\n{program}END\n\
         setsid python3 /heap.py < /dev/null > /dev/null 2>&1 &\n\
         until [ -p /tmp/in ]; do kill -0 $! || exit; sleep 0.05; done"
    );
    host.exec("parent", &start);
    run_checks(&host, "parent", "");
    host
}

/// Runs checks of `heap.py` in one turn.
#[track_caller]
fn run_checks(host: &TestHost, sandbox: &str, checks: &str) -> Value {
    // The limit only ends a hang. It is that of `wait_until`, which allows for emulated machines.
    let ask = format!("timeout 180 sh -c 'echo {checks} > /tmp/in; head -n 1 /tmp/out'");
    let result = host.exec(sandbox, &ask);
    assert_eq!(stdout_of(&result), "ok\n", "{checks}: {result}");
    result
}

/// A fork of `parent`, and its processes as the host sees them.
struct Fork {
    id: String,
    heap: u32,
    server: u32,
    guard: u32,
}

impl Fork {
    fn make(host: &TestHost, name: &str) -> Self {
        let id = id_of(&host.cli(["fork", "parent", name]).json()["sandbox"]);
        let find = |name| host.find_page_server(&id, name).expect("it runs");
        Self {
            heap: find_heap(host, &id).expect("it was restored"),
            server: find("tidepool-pages"),
            guard: find("tidepool-pguard"),
            id,
        }
    }

    /// Starts checks without a turn, and waits until the process needs a page for them.
    ///
    /// Keep the returned pipe open while it waits: it may hold the lock that closing needs.
    fn start_waiting(&self, checks: &str) -> fs::File {
        let mut pipe = fs::File::create(self.locate("/tmp/in")).expect("opened");
        let line = format!("{checks}\n");
        pipe.write_all(line.as_bytes()).expect("written");
        let waits = |thread: fs::DirEntry| {
            let wait = fs::read_to_string(thread.path().join("wchan"));
            wait.is_ok_and(|wait| wait.contains("userfault"))
        };
        wait_until("it waits for a page", || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.heap));
            threads.expect("it lives").flatten().any(waits)
        });
        pipe
    }

    fn locate(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.heap).into()
    }
}

fn find_heap(host: &TestHost, id: &str) -> Option<u32> {
    let read_name = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm"));
    let mut pids = host.processes(id).into_iter();
    pids.find(|pid| read_name(pid).is_ok_and(|name| name == "python3\n"))
}

fn read_resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it lives");
    let line = status.lines().find_map(|l| l.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    kib.expect("a number")
}

fn send_signal(signal: &str, pids: &[u32]) {
    let pids = pids.iter().map(u32::to_string);
    run_command(
        "kill",
        &Vec::from_iter([signal.into()].into_iter().chain(pids)),
    );
}

fn list_packs(host: &TestHost) -> Vec<PathBuf> {
    let entries = fs::read_dir(host.state().join("packs")).expect("it exists");
    let files = entries.flatten().map(|entry| entry.path());
    files
        .filter(|path| path.file_name().is_some_and(|name| name.len() == 64))
        .collect()
}

fn wait_for_restore(host: &TestHost, name: &str, old: &Fork) {
    wait_until("the sandbox is restored", || {
        find_heap(host, &old.id).is_some_and(|heap| heap != old.heap)
            && host.cli(["sandbox", "show", name]).json()["state"] == "running"
    });
}

#[test]
#[ignore = "the plain run covers read lists with disks and images: ops/test --long"]
fn second_fork_gets_the_packs_that_the_first_has_touched() {
    let mut host = start_heap();
    host.cli(["sandbox", "stop", "parent"]).json();
    Fork::make(&host, "first");
    // The background may have been faster than the process.
    list_packs(&host)
        .iter()
        .for_each(|pack| fs::remove_file(pack).expect("removed"));
    run_checks(&host, "first", "touch_all");
    wait_until("the list is saved", || {
        count_parts(&host, "learned", "memory") > 0
    });
    host.cli(["sandbox", "rm", "first"]).json();
    host.stop();
    host.start();
    Fork::make(&host, "second");
    wait_until("packs come unasked", || {
        count_parts(&host, "prefetched", "memory") > 0
    });
    run_checks(&host, "second", "touch_all");
}

#[test]
fn fork_finds_its_memory_whatever_it_does_and_so_does_the_next_generation() {
    check_generations(&start_heap());
}

fn check_generations(host: &TestHost) {
    // A dump may catch the process between its answer and its next wait.
    host.wait_until_at_rest("parent");
    let fork = Fork::make(host, "fork");
    assert!(read_resident_kib(fork.heap) < HEAP_KIB / 2);
    let newest = &host.cli(["turn", "list", "parent"]).json();
    let newest = newest.as_array().and_then(|turns| turns.last());
    let frozen = newest.map(|turn| turn["stats"]["frozen_us"].clone());
    assert_eq!(frozen, Some(0.into()), "an idle parent is not frozen");

    let checks = "system_calls changed_mappings forks racing_moves waiting_thread debugger \
                  huge_pages start_child";
    run_checks(host, "fork", checks);
    run_checks(host, "fork", "write");
    assert!(
        read_resident_kib(fork.heap) < HEAP_KIB * 3 / 4,
        "dumps fetch nothing"
    );
    run_checks(host, "fork", "swap");
    host.kill_and_restore("fork");
    run_checks(host, "fork", "end_child written swapped rest");
    run_checks(host, "parent", "rest huge_pages");

    host.cli(["sandbox", "rm", "fork"]).json();
    wait_until("its page server ends", || {
        host.find_page_server(&fork.id, "tidepool-pguard").is_none()
    });
}

#[test]
fn sandbox_ends_and_is_restored_if_its_page_server_or_the_guard_is_killed() {
    check_killed_servers(start_heap());
}

fn check_killed_servers(mut host: TestHost) {
    let first = Fork::make(&host, "first");
    let second = Fork::make(&host, "second");
    let third = Fork::make(&host, "third");
    send_signal("-KILL", &[first.server, second.guard]);
    for (name, fork) in [("first", &first), ("second", &second)] {
        wait_for_restore(&host, name, fork);
        run_checks(&host, name, "rest");
    }

    // Nobody is left who could end the sandbox.
    host.kill();
    send_signal("-STOP", &[third.server, third.guard]);
    let _pipe = third.start_waiting("rest");
    send_signal("-KILL", &[third.server, third.guard]);
    wait_until("the kernel kills the process", || {
        find_heap(&host, &third.id).is_none()
    });
    host.start();
    wait_for_restore(&host, "third", &third);
    run_checks(&host, "third", "rest");
}

#[test]
fn process_waits_for_pages_while_the_daemon_is_dead_and_while_it_is_frozen() {
    check_dead_daemon(start_heap());
}

fn check_dead_daemon(mut host: TestHost) {
    let fork = Fork::make(&host, "fork");
    send_signal("-STOP", &[fork.server]);
    let _pipe = fork.start_waiting("huge_pages forks");
    // It waits inside a system call, so the freeze needs the server.
    let mut pause = host.command(["sandbox", "pause", "fork"]);
    let pause = pause.stdout(Stdio::piped()).spawn().expect("it starts");
    let record = host.sandbox_dir(&fork.id).join("local.json");
    wait_until("the freeze begins", || {
        let record = serde_json::from_slice(&fs::read(&record).unwrap_or_default());
        record.is_ok_and(|record: Value| record["paused"] == true)
    });
    send_signal("-CONT", &[fork.server]);
    CommandOutput::wait_for(pause).json();
    host.cli(["sandbox", "resume", "fork"]).json();
    let read_result = || run_command("head", &["-n1".into(), fork.locate("/tmp/out")]);
    assert_eq!(read_result().trim(), "ok");

    host.cli(["sandbox", "rm", "--forget", "parent"]).json();
    host.kill();
    for pack in list_packs(&host) {
        fs::remove_file(pack).expect("removed");
    }
    let _pipe = fork.start_waiting("rest");
    host.start();
    assert_eq!(read_result().trim(), "ok");
    assert_eq!(find_heap(&host, &fork.id), Some(fork.heap));
    run_checks(&host, "fork", "changed_mappings");

    host.cli(["sandbox", "rm", "fork"]).json();
    wait_until("the packs are deleted", || list_packs(&host).is_empty());
}

#[test]
fn page_server_ends_when_all_pages_are_there_and_no_turn_sends_them_again() {
    check_end_of_server(&start_heap());
}

fn check_end_of_server(host: &TestHost) {
    let fork = Fork::make(host, "fork");
    for checks in ["touch_all", "rest"] {
        let turn = run_checks(host, "fork", checks);
        let sent = turn["turn"]["stats"]["sent_bytes"]
            .as_u64()
            .expect("a number");
        assert!(sent < 2 << 20, "{turn}");
        wait_until("the page server ends", || {
            host.find_page_server(&fork.id, "tidepool-pguard").is_none()
        });
    }
    host.kill_and_restore("fork");
    run_checks(host, "fork", "rest noise");
}

#[test]
fn process_gets_all_pages_before_its_memory_is_searched_for_databases() {
    let host = start_heap();
    run_checks(&host, "parent", "open_database");
    let id = id_of(&host.cli(["fork", "parent", "fork"]).json()["sandbox"]);
    let heap = find_heap(&host, &id).expect("it was restored");
    assert!(read_resident_kib(heap) > HEAP_KIB);
    run_checks(&host, "fork", "use_database rest");
}

#[test]
fn forks_share_one_staging_and_need_no_shortcut() {
    let mut host = start_heap();
    let fork = |host: &TestHost, name| host.cli(["fork", "parent", name]).json();
    let [first, second] = ["first", "second"].map(|name| fork(&host, name));
    let fetched = |fork: &Value| fork["fetched_bytes"].as_u64().expect("a number");
    assert!(fetched(&second) < fetched(&first) / 10, "{first} {second}");

    host.stop();
    host.start();
    let is_lazy = check_shortcut(&host, "lazy-memory", (6, 1));
    let id = id_of(&fork(&host, "lazy")["sandbox"]);
    for server in ["tidepool-pages", "tidepool-pguard"] {
        assert_eq!(host.find_page_server(&id, server).is_some(), is_lazy);
    }
    run_checks(&host, "lazy", "waiting_thread rest");
    run_checks(&host, "first", "rest");

    host.stop();
    host.add_option("--without-shortcut", "lazy-memory");
    host.start();
    let id = id_of(&fork(&host, "plain")["sandbox"]);
    assert_eq!(host.find_page_server(&id, "tidepool-pages"), None);
    run_checks(&host, "plain", "rest");
}

#[test]
fn workers_of_a_lazy_process_share_its_memory() {
    let host = TestHost::with_options(["--keep-disk=1G".into(), "--sandbox-memory=160M".into()]);
    host.create("parent");
    let program = include_str!("workers.py");
    let start = format!(
        "cat > /workers.py <<'END'\n{program}END\n\
         mkfifo /tmp/in /tmp/out; python3 /workers.py > /dev/null 2>&1 &"
    );
    host.exec("parent", &start);
    run_checks(&host, "parent", "direct");
    for way in ["direct", "nested"] {
        let fork = Fork::make(&host, way);
        assert!(read_resident_kib(fork.heap) < HEAP_KIB / 2);
        run_checks(&host, way, way);
    }
}

#[test]
fn dump_sends_owed_pages_again_that_were_collected() {
    check_collected_pages(start_heap());
}

fn check_collected_pages(mut host: TestHost) {
    let fork = Fork::make(&host, "fork");
    host.cli(["sandbox", "rm", "--forget", "parent"]).json();
    host.exec("fork", START_TRACER);
    let shown = host.cli(["sandbox", "show", "fork"]).json();
    assert!(shown["lacks_processes"].is_string(), "{shown}");
    host.cli(["checkpoint", "rm", "fork", "@1"]).json();
    host.cli(["gc", "run"]).json();

    let turn = host.exec("fork", END_TRACER);
    assert!(
        turn["turn"]["stats"]["sent_bytes"].as_u64() > Some(1 << 20),
        "{turn}"
    );
    assert!(read_resident_kib(fork.heap) < HEAP_KIB / 2);
    run_checks(&host, "fork", "changed_mappings write");
    host.cli(["gc", "run"]).json();
    host.cli(["sandbox", "rm", "fork"]).json();
    // The next daemon has no packs.
    host.stop();
    host.start();
    host.cli(["restore", "fork"]).json();
    run_checks(&host, "fork", "written rest");
}

#[test]
fn memory_that_is_read_in_sequence_needs_no_files_and_outlives_their_collection() {
    let mut host = start_heap();
    run_checks(&host, "parent", "grow");
    host.kill_and_restore("parent");
    wait_until("the background has fetched the packs", || {
        list_packs(&host).len() >= BULK_PACKS + (HEAP_KIB >> 10) as usize
    });
    run_checks(&host, "parent", "");
    let all = list_packs(&host);
    for pack in &all {
        fs::remove_file(pack).expect("removed");
    }
    let id = id_of(&host.cli(["sandbox", "show", "parent"]).json());
    let heap = find_heap(&host, &id).expect("it was restored");
    let inside = |name: &str| format!("/proc/{heap}/root/tmp/{name}");
    fs::write(inside("in"), "touch_all\n").expect("written");
    assert_eq!(run_command("head", &["-n1", &inside("out")]).trim(), "ok");
    let files = list_packs(&host).len();
    assert!(
        files + BULK_PACKS / 2 < all.len(),
        "{files} of {}",
        all.len()
    );

    let older = host.cli(["checkpoint", "list", "parent"]).json();
    host.exec("parent", START_TRACER);
    for checkpoint in older.as_array().expect("a list") {
        (host.cli(["checkpoint", "rm", "parent", &id_of(checkpoint)])).json();
    }
    host.cli(["gc", "run"]).json();
    host.exec("parent", END_TRACER);
    host.stop();
    host.start();
    host.kill_and_restore("parent");
    run_checks(&host, "parent", "bulk noise rest");
}
