//! The events that mask a sandbox whatever its commands do, the mask as a part of its state, and
//! the differences from Docker that no mask would tell.

mod lost_time;
mod unsaved;

use std::ffi::OsString;
use std::io::Write;
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::Mutex;

use serde_json::{Value, json};
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::counter::start_counter;
use tidepool_cluster_tests::network::{Acceptor, ip, run_in};
use tidepool_cluster_tests::output::{exit_code_of, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, SharedHost, TestHost, run_command, wait_until};
use tidepool_proto::api::{ExecEvent, ExecRequest};

use crate::incidents::{TRACE, find_freezer, list_incidents};

fn run(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}

fn list_kinds(holder: &Value) -> Vec<String> {
    let mask = holder["mask"].as_array().into_iter().flatten();
    Vec::from_iter(mask.map(|one| one["kind"].as_str().unwrap().to_owned()))
}

/// Returns the kinds in the mask of the next result, after a comparison with the description.
pub(crate) fn read_mask(host: &TestHost, sandbox: &str) -> Vec<String> {
    let mask = list_kinds(&host.exec(sandbox, "true")["turn"]);
    let shown = run(host, &format!("sandbox show {sandbox}"));
    assert_eq!(list_kinds(&shown), mask);
    mask
}

/// The rig lets no delay mask, since a busy machine causes delays by itself.
pub(crate) fn mask_delays() -> Vec<OsString> {
    vec!["--mask-lost-time=5s".into()]
}

#[test]
fn checkpoints_keep_the_mask_forks_and_merges_inherit_it_and_a_rollback_restores_it() {
    let (mut host, loss) = (TestHost::new(), ["processes_lost"]);
    host.create("a");
    run(&host, "fork a clean");
    host.exec("a", TRACE);
    host.kill_and_restore("a");
    let told = host.exec("a", "touch /later")["turn"]["turn"].clone();
    host.kill();
    host.start();
    assert_eq!(read_mask(&host, "a"), loss);
    let warned = host.cli(["exec", "a", "--", "true"]).stderr;
    assert!(warned.contains("this sandbox is masked"), "{warned}");

    run(&host, "fork a f");
    run(&host, "sandbox sleep f");
    assert!(list_kinds(&run(&host, "sandbox show f")).contains(&loss[0].into()));
    assert_eq!(read_mask(&host, "f"), loss);
    run(&host, "rollback a --to @1");
    assert_eq!(read_mask(&host, "a"), [""; 0]);
    run(&host, &format!("rollback a --to @{told}"));
    assert_eq!(read_mask(&host, "a"), loss);
    run(&host, "rollback a --to @1");
    host.exec("f", "touch /answer");
    run(&host, "checkpoint merge f --into a");
    assert_eq!(read_mask(&host, "a"), loss);

    run(&host, "sandbox rm --forget f clean");
    let events = run(&host, "events --kind sandbox.removed");
    for event in events["events"].as_array().unwrap() {
        let is_masked = (event["sandbox"] == "f").to_string();
        assert_eq!(event["details"]["masked"], is_masked, "{events}");
    }
    assert_eq!(events["events"].as_array().unwrap().len(), 2);
}

#[test]
fn long_freeze_between_commands_masks_only_a_sandbox_with_a_process() {
    let host = TestHost::with_options(mask_delays());
    let ids = ["server", "empty"].map(|name| id_of(&host.create(name)));
    let journaled = id_of(&run(
        &host,
        "sandbox create quick small --durability journaled",
    ));
    host.create("clock");
    start_counter(&host, "server");
    start_counter(&host, "quick");
    run(&host, "checkpoint create quick");
    let freezers = [&ids[0], &ids[1], &journaled].map(|id| find_freezer(&host, id));
    let freeze = |state| freezers.iter().try_for_each(|at| std::fs::write(at, state));
    freeze("1").unwrap();
    host.cli("exec clock --timeout 6s -- sleep 999".split(' '));
    freeze("0").unwrap();
    assert_eq!(read_mask(&host, "quick"), ["host_freeze"]);
    run(&host, "fork server fork");
    assert_eq!(read_mask(&host, "fork"), ["host_freeze"]);
    assert_eq!(read_mask(&host, "server"), ["host_freeze"]);
    assert_eq!(read_mask(&host, "empty"), [""; 0]);
}

/// Returns the detail `masked` in the event of a sandbox's removal.
fn read_removal(host: &TestHost, sandbox: &str) -> Value {
    let events = run(host, "events --kind sandbox.removed");
    let mut events = events["events"].as_array().unwrap().iter();
    events.find(|event| event["sandbox"] == sandbox).unwrap()["details"]["masked"].clone()
}

#[test]
fn failed_look_leaves_the_mask_out_of_descriptions_and_events() {
    let host = TestHost::new();
    let id = id_of(&host.create("silent"));
    host.create("empty");
    start_counter(&host, "silent");
    let show = |name: &str| run(&host, &format!("sandbox show {name}"))["mask"].clone();
    wait_until("the host vouches for it", || show("silent") == json!([]));
    for listed in run(&host, "sandbox list").as_array().unwrap() {
        let has_proof = listed["name"] == "empty";
        assert_eq!(listed["mask"] == json!([]), has_proof, "{listed}");
    }

    std::fs::write(find_freezer(&host, &id), "1").unwrap();
    wait_until("the mask is unknown", || show("silent").is_null());
    run(&host, "sandbox rm --forget silent empty");
    assert_eq!(read_removal(&host, "silent"), Value::Null);
    assert_eq!(read_removal(&host, "empty"), "false");
}

#[test]
fn removal_during_a_stalled_step_waits_for_its_look() {
    let host = TestHost::with_options(mask_delays());
    let id = id_of(&host.create("a"));
    host.create("clock");
    start_counter(&host, "a");
    let spawn = |line: &str| {
        let mut command = host.command(line.split(' '));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let freezer = find_freezer(&host, &id);
    std::fs::write(&freezer, "1").unwrap();
    let step = spawn("exec a -- true");
    host.cli("exec clock --timeout 6s -- sleep 999".split(' '));
    assert_eq!(run(&host, "sandbox show a")["mask"], Value::Null);
    let removal = spawn("sandbox rm --forget a");
    host.cli("exec clock --timeout 1s -- sleep 999".split(' '));
    std::fs::write(&freezer, "0").unwrap();
    assert_eq!(CommandOutput::wait_for(removal).code, 0);
    CommandOutput::wait_for(step);
    assert_eq!(read_removal(&host, "a"), "true");
}

#[test]
fn failover_masks_only_if_it_cuts_a_connection_or_changes_needed_start_times() {
    let mut fleet = Fleet::new(3);
    let listener = run_in(&fleet.open_client_network(), || {
        TcpListener::bind("0.0.0.0:5000")
    });
    let kept = Mutex::new(Vec::new());
    let _database = Acceptor::start(listener.unwrap(), move |mut stream| {
        stream.write_all(b"hello\n").unwrap();
        kept.lock().unwrap().push(stream);
    });
    let connect = format!("exec 3</dev/tcp/{}/5000; read -u 3", ip(100));
    let psutil = "cp /bin/sleep /_psutil_linux.so; ln -s _psutil_linux.so /aider; sleep() {";
    let host = fleet.host(0);
    for (name, script) in [
        ("open", connect.clone()),
        ("closed", format!("{connect}; exec 3<&-")),
        ("timed", format!("{psutil} /_psutil_linux.so $1; }}")),
        ("aider", format!("{psutil} /aider $1; }}")),
    ] {
        let options = "--host host-2 --network --private-networks";
        run(host, &format!("sandbox create {name} small {options}"));
        host.exec(
            name,
            &format!("bash -ec '{script}; sleep 999 >/dev/null 2>&1 &'"),
        );
    }
    run(host, "fork open asked --host host-1");
    assert_eq!(read_mask(host, "asked"), [""; 0]);

    fleet.kill_machine(2);
    let read = |name| read_mask(fleet.host(0), name);
    assert_eq!(read("open"), ["connection_cut"]);
    assert_eq!(read("closed"), [""; 0]);
    assert_eq!(read("timed"), ["start_times_changed"]);
    assert_eq!(read("aider"), [""; 0]);
}

#[test]
fn full_disk_masks_only_below_the_limit_of_the_sandbox() {
    let host = TestHost::with_disk(2048);
    run(&host, "sandbox create own small --disk 32MiB");
    run(&host, "sandbox create squeezed small --disk 400MiB");
    let write = "head -c 150M /dev/zero >/data; code=$?; rm /data; exit $code";
    assert_eq!(exit_code_of(&host.try_exec("own", write)), Some(1));
    assert_eq!(read_mask(&host, "own"), [""; 0]);

    let space = rustix::fs::statvfs(host.state()).unwrap();
    let bytes = (space.f_bavail * space.f_frsize - (480 << 20)).to_string();
    let filler = host.state().join("filler");
    run_command("fallocate", &["-l", &bytes, filler.to_str().unwrap()]);
    wait_until("the disk is smaller", || {
        let free = stdout_of(&host.exec(
            "squeezed",
            "stat -fc '%a * %S' / | xargs -0 bash -c 'echo $(($0))'",
        ));
        free.trim().parse::<u64>().unwrap() < 100 << 20
    });
    assert_eq!(read_mask(&host, "squeezed"), [""; 0]);
    assert_eq!(exit_code_of(&host.try_exec("squeezed", write)), Some(1));
    std::fs::remove_file(filler).unwrap();
    assert_eq!(read_mask(&host, "squeezed"), ["host_shortage"]);
}

/// Defines `refuse`, which demands `ENOSPC` of a call, and `fill`, which takes nearly all free
/// blocks without a failed call.
const FULL_DISK_PRELUDE: &str = "import errno, mmap, os
def refuse(call):
    try: call()
    except OSError as error: assert error.errno == errno.ENOSPC, error
    else: raise AssertionError('the call has succeeded')
def write(path, size):
    with open(path, 'wb') as file: file.write(bytes(size))
def create(path, flags=0): return os.open(path, os.O_WRONLY | os.O_CREAT | flags)
def fill():
    fd = create('/filler')
    while (free := os.statvfs('/').f_bavail) > 8:
        os.posix_fallocate(fd, os.fstat(fd).st_size, free // 2 * 4096)
    os.close(fd)
";

fn run_with_prelude(host: &TestHost, sandbox: &str, program: &str) {
    let script = format!("python3 - <<'END'\n{FULL_DISK_PRELUDE}{program}\nEND");
    host.exec(sandbox, &script);
}

#[test]
fn only_a_lack_of_blocks_masks_a_disk_with_less_room_than_its_limit() {
    let host = TestHost::with_disk(2048);
    run(&host, "sandbox create a small --disk 20GiB");
    let own_faults = "write('/data', 1 << 20)
refuse(lambda: write('/dev/full', 1))
shm = os.statvfs('/dev/shm')
refuse(lambda: write('/dev/shm/data', (shm.f_blocks + 1) * shm.f_frsize))
os.remove('/dev/shm/data')
refuse(lambda: [os.setxattr('/data', f'user.{n}', bytes(3000)) for n in range(99)])
os.remove('/data')";
    run_with_prelude(&host, "a", own_faults);
    run(&host, "fork a fork");
    host.kill_and_restore("a");
    for name in ["a", "fork"] {
        run_with_prelude(&host, name, own_faults);
        assert_eq!(read_mask(&host, name), [""; 0]);
    }

    // Each takes its blocks in another way, and repeats, since the host may hand out more room.
    for call in [
        "write(f'/{name}.new', 1)",
        "os.mkdir(f'/{name}.new')",
        "os.posix_fallocate(create(f'/{name}.new'), 0, 4096)",
        "os.write(create(f'/{name}.new', os.O_DIRECT), mmap.mmap(-1, 4096))",
        "os.chown(f'/usr/bin/{name}', 1, 1, follow_symlinks=False)",
    ] {
        let calls = format!("[{call} for name in os.listdir('/usr/bin')]");
        let program = format!("fill()\nrefuse(lambda: {calls})\nos.remove('/filler')");
        run_with_prelude(&host, "fork", &program);
        let mask = read_mask(&host, "fork");
        assert_eq!(mask, ["host_shortage"], "{call}");
        run(&host, "rollback fork --to @1");
        assert_eq!(read_mask(&host, "fork"), [""; 0]);
    }
}

#[test]
fn wait_for_cpus_masks_only_if_others_cause_it() {
    let host = TestHost::with_options(["--mask-cpu-wait=75".into()]);
    run(&host, "sandbox create limited small --cpus 0.1");
    let compute = "while :; do :; done";
    let limited = ["exec", "limited", "--timeout=4s", "--", "sh", "-c", compute];
    let ended: Value = serde_json::from_str(&host.cli(limited).stdout).unwrap();
    assert!(
        !list_kinds(&ended["turn"]).contains(&"host_shortage".into()),
        "{ended}"
    );

    let cpus = rustix::thread::sched_getaffinity(None).unwrap();
    let cpu = (0..).find(|cpu| cpus.is_set(*cpu)).unwrap().to_string();
    let request = ExecRequest {
        argv: ["taskset", "-c", &cpu, "sh", "-c", compute]
            .map(String::from)
            .into(),
        background: true,
        key: "loop".into(),
        ..ExecRequest::default()
    };
    let names = Vec::from_iter((0..6).map(|number| format!("s{number}")));
    names.iter().for_each(|name| drop(host.create(name)));
    for name in &names {
        host.api().start_command(name, &request).unwrap();
    }
    wait_until("a neighbour is masked", || {
        list_kinds(&run(&host, "sandbox show s0")).contains(&"host_shortage".into())
    });
    // The first result uses up the first incident, and the mask has that kind from then on.
    for _ in 0..2 {
        wait_until("a starved result says so itself", || {
            list_incidents(&host.exec("s0", "true")["turn"]).contains(&"host_shortage!".into())
        });
    }
}

#[test]
fn output_comes_through_filters_and_a_replay_keeps_its_order() {
    let host = SharedHost::borrow();
    host.create("a");
    let with_children = "while read l; do echo $(/bin/echo $l; sleep .05); done";
    let python = "python3 -c \"print(input())\"";
    for filter in ["tee /log", "sort | cat", python, with_children] {
        let script = format!("bash -c 'sleep 999 2>&- >&- & exec > >({filter}); echo reward'");
        for _ in 0..3 {
            assert_eq!(stdout_of(&host.exec("a", &script)), "reward\n");
        }
    }
    // Each line is written once init has read the line before it.
    let program = "import fcntl, os, termios
for fd, line in [(2, b'1'), (1, b'2'), (2, b'3'), (1, b'4')]:
    os.write(fd, line)
    while any(fcntl.ioctl(fd, termios.FIONREAD, bytes(4))): pass";
    let request = ExecRequest {
        argv: ["python3", "-c", program].map(String::from).into(),
        key: "grade".into(),
        ..ExecRequest::default()
    };
    for _ in 0..2 {
        let events = host.api().read_all_events(calls::run_exec("a", &request));
        let streams = events.unwrap().into_iter().filter_map(|event| match event {
            ExecEvent::Stdout { .. } => Some(1),
            ExecEvent::Stderr { .. } => Some(2),
            _ => None,
        });
        assert_eq!(Vec::from_iter(streams), [2, 1, 2, 1]);
    }
}

#[test]
fn tar_unpacks_large_owners_and_other_changes_of_owners_take_effect() {
    let host = SharedHost::borrow();
    host.create("a");
    let script = "set -e; cd /root; touch f; for ids in 1234567:7 7:65536 4294967294:4294967294; do
            tar cf t --format=posix --owner=:${ids%:*} --group=:${ids#*:} --remove-files f; tar xf t
        done
        stat -c %u:%g f; chown 5 f; chgrp 65535 f; stat -c %u:%g f";
    assert_eq!(stdout_of(&host.exec("a", script)), "0:0\n5:65535\n");
}
