//! A failover takes back neither finished work nor a file that a client has read, unless it masks.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::counter::start_counter;
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, program, wait_until};
use tidepool_proto::api::files::FileQuery;
use tidepool_proto::api::{ExecRequest, ExecState};

use super::{read_mask, run};

const SIGSTOP: u8 = 19;
/// It rewrites a file for ever.
const TICKER: &str = "while sleep .2; do date >/root/tick; done >/dev/null 2>&1 &";

fn has_file(host: &TestHost, sandbox: &str, path: &str) -> bool {
    let query = FileQuery {
        path: path.into(),
        ..FileQuery::default()
    };
    host.api()
        .ask(calls::describe_path(sandbox, &query))
        .is_ok()
}

fn count_turns(host: &TestHost, sandbox: &str) -> u64 {
    run(host, &format!("sandbox show {sandbox}"))["turn"]
        .as_u64()
        .unwrap()
}

/// Starts work that waits for [`release`].
fn start_work(host: &TestHost, sandbox: &str, work: &str) {
    host.exec(
        sandbox,
        &format!("mkfifo /go; (read _ </go; {work}) >/dev/null 2>&1 &"),
    );
}

/// Lets the work go on, without a request.
fn release(host: &TestHost, sandbox: &str) {
    let id = id_of(&run(host, &format!("sandbox show {sandbox}")));
    let fifo = format!("/proc/{}/root/go", host.processes(&id)[0]);
    std::fs::write(fifo, "\n").unwrap();
}

#[test]
fn work_is_saved_when_it_ends_also_in_a_shell_a_fork_and_beside_a_ticker() {
    let mut fleet = Fleet::with_options(3, |_| vec!["--checkpoint-idle-after=1h".into()]);
    let host = fleet.host(2);
    for name in ["plain", "shell", "ticking"] {
        run(host, &format!("sandbox create {name} small --host host-2"));
    }
    host.exec("ticking", TICKER);
    start_work(host, "plain", "echo built >/out");
    start_work(host, "ticking", "echo built >/out");
    start_work(host, "shell", "sh -c 'echo built >/out'; read _ </go");
    run(host, "fork plain fork --host host-2");
    let names = ["plain", "shell", "ticking", "fork"];
    for name in names {
        let before = count_turns(host, name);
        release(host, name);
        wait_until(name, || count_turns(host, name) > before);
    }
    fleet.kill_machine(2);
    for name in names {
        assert_eq!(stdout_of(&fleet.host(0).exec(name, "cat /out")), "built\n");
        assert_eq!(read_mask(fleet.host(0), name), [""; 0]);
    }
}

#[test]
fn failover_masks_if_it_takes_back_what_a_client_has_seen() {
    let mut fleet = Fleet::with_options(3, |_| vec!["--checkpoint-idle-after=0s".into()]);
    let host = fleet.host(2);
    let create = |name: &str, options: &str| {
        run(
            host,
            &format!("sandbox create {name} small --host host-2{options}"),
        );
        host.exec(name, "echo old | tee /root/old >/root/own");
    };
    let changes = [
        ("new", "/root/new", "touch /root/new"),
        ("removed", "/root/own", "rm /root/own"),
        ("removed-of-image", "/etc/passwd", "rm /etc/passwd"),
        ("moved", "/moved/old", "mv /root /moved"),
        ("in-memory", "/dev/shm/new", "touch /dev/shm/new"),
        ("saved", "/root/new", "touch /root/new"),
        ("ignored", "/root/new.log", "touch /root/new.log"),
    ];
    for (name, path, change) in changes {
        create(name, " --ignore *.log");
        start_work(host, name, &format!("{change}; exec sleep 9999"));
        release(host, name);
        wait_until(name, || {
            has_file(host, name, path) != name.starts_with("removed")
        });
    }
    host.exec("saved", "true");
    create("port", "");
    start_counter(host, "port");
    drop(host.api().ask(calls::open_port("port", 8000)).unwrap());
    create("left", "");
    let left = [
        "exec",
        "left",
        "--checkpoint-every=never",
        "--",
        "sleep",
        "9999",
    ];
    let mut client = host.command(left).spawn().unwrap();
    let list_states = || host.api().ask(calls::list_execs("left")).unwrap();
    wait_until("it runs", || {
        host.api().ask(calls::list_jobs("left")).unwrap().len() == 1
    });
    client.kill().unwrap();
    client.wait().unwrap();
    wait_until("it is detached", || {
        list_states()[0].state == ExecState::Detached
    });
    create("output", "");
    let printer = "until [ -e /go ]; do sleep .1; done; echo seen; exec sleep 9999";
    let start = "exec output -d --key=k --checkpoint-every=never -- sh -c".split(' ');
    host.cli(start.chain([printer])).json();
    host.touch_inside(&id_of(&run(host, "sandbox show output")), "/go");
    let mut follower = Command::new(program("tidepool"));
    follower.env_remove("TIDEPOOL_HOSTS").stdout(Stdio::piped());
    follower.arg("--socket").arg(host.socket());
    let follower = follower.args(["command", "follow", "output", "k"]).spawn();
    let mut follower = ChildGuard(follower.unwrap());
    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "seen");
    drop(follower);
    wait_until("it has left", || host.log().contains("left unsaved output"));
    create("polled", "");
    host.exec("polled", TICKER);
    let id = id_of(&run(host, "sandbox show polled"));
    let tick = || std::fs::read(host.upper_dir(&id).join("root/tick")).ok();
    for _ in 0..2 {
        let before = tick();
        wait_until("it has ticked", || tick() != before);
        assert!(has_file(host, "polled", "/root/old") && !has_file(host, "polled", "/root/none"));
    }

    fleet.kill_machine(2);
    let host = fleet.host(0);
    for name in [
        "new",
        "removed",
        "removed-of-image",
        "moved",
        "in-memory",
        "port",
        "left",
        "output",
    ] {
        assert_eq!(read_mask(host, name), ["changes_lost"], "{name}");
    }
    for name in ["saved", "ignored", "polled"] {
        assert_eq!(read_mask(host, name), [""; 0], "{name}");
    }
    run(host, "fork new fork");
    assert_eq!(read_mask(host, "fork"), ["changes_lost"]);
}

#[test]
fn read_of_a_change_causes_its_checkpoint() {
    let host = TestHost::with_options(["--checkpoint-idle-after=1h".into()]);
    host.create("a");
    host.exec("a", TICKER);
    let before = count_turns(&host, "a");
    wait_until("the change is saved", || {
        has_file(&host, "a", "/root/tick") && count_turns(&host, "a") > before
    });
}

#[test]
fn failover_that_takes_back_a_signal_masks() {
    let mut fleet = Fleet::with_options(3, |_| vec!["--checkpoint-idle-after=0s".into()]);
    let host = fleet.host(2);
    for name in ["signalled", "awaited", "spared"] {
        run(host, &format!("sandbox create {name} small --host host-2"));
    }
    // Its entry host survives, and starts the command anew.
    let argv = ["exec", "awaited", "--key=job", "--", "sleep", "9999"];
    let mut client = fleet.host(0).command(argv).spawn().unwrap();
    for name in ["signalled", "spared"] {
        let request = ExecRequest {
            argv: vec!["sleep".into(), "9999".into()],
            key: "job".into(),
            background: true,
            ..ExecRequest::default()
        };
        host.api().start_command(name, &request).unwrap();
    }
    // A signal that ends the command would race with the turn of that end.
    for name in ["signalled", "awaited"] {
        let stop = || calls::signal_exec(name, "job", SIGSTOP);
        wait_until(name, || host.api().ask(stop()).is_ok());
    }
    fleet.kill_machine(2);
    for name in ["signalled", "awaited"] {
        assert_eq!(read_mask(fleet.host(0), name), ["changes_lost"], "{name}");
    }
    assert_eq!(read_mask(fleet.host(0), "spared"), [""; 0]);
    client.kill().unwrap();
    client.wait().unwrap();
}
