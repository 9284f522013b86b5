//! The hosts and clients of the last release beside the present ones. `rolling.rs` runs the checks
//! of a cluster while that cluster is mixed.

use serde_json::{Value, json};
use tempfile::TempDir;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_INVALID, id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{
    CommandOutput, Fleet, StoreProcess, TestHost, issue_certificate, run_command,
};

use super::python::run_python;
use super::{LAST, run_line};

/// In the mixed cluster, host 0 is upgraded, and host 1 runs the last release.
const KINDS_OF_HOSTS: [usize; 2] = [0, 1];
const KEYED_OPTIONS: &str =
    "--memory 64M --env A=1 --ttl 1h --label keyed=yes --if-unrestorable older";

const USE_PYTHON_CLIENT: &str = r#"
with tidepool.Client(HOSTS) as client:
    for host in ["host-0", "host-1"]:
        sandbox = client.create("small", name=f"on-{host}", host=host, labels={"job": "7"})
        sandbox.files.write("/root/a", "written ")
        sandbox.stop()
        sandbox.restore()
        print(sandbox.exec("cat /root/a").text, end="")
    print(*sorted(info.name for info in client.remove_sandboxes(labels={"job": "7"})))
"#;

fn run_client(host: &TestHost, client: Option<&Release>, line: &str) -> CommandOutput {
    let output = host.command_of(client, line.split(' ')).output();
    output.unwrap().into()
}

fn list_names(listed: &Value) -> Vec<String> {
    let all = listed.as_array().unwrap().iter();
    let mut names = Vec::from_iter(all.map(|one| one["name"].as_str().unwrap().to_owned()));
    names.sort();
    names
}

/// Lets both releases of each client work through both kinds of hosts, with sandboxes on both.
pub(super) fn check_clients(fleet: &Fleet, release: &Release) {
    run_line(
        fleet.host(0),
        "sandbox create bystander small --label job=8",
    );
    let list_all = || list_names(&run_line(fleet.host(0), "sandbox list"));
    let others = list_all();
    for host in KINDS_OF_HOSTS.map(|i| fleet.host(i)) {
        for client in [Some(release), None] {
            use_command_line(host, client);
            assert_eq!(list_all(), others, "{client:?}");
            let python = run_python(host, client, USE_PYTHON_CLIENT);
            let expected = "written written on-host-0 on-host-1\n";
            assert_eq!(python.stdout, expected, "{client:?}: {python:?}");
            assert_eq!(list_all(), others, "{client:?}");
        }
    }
    run_line(fleet.host(0), "sandbox rm --forget bystander");
}

fn use_command_line(host: &TestHost, client: Option<&Release>) {
    let run = |line: &str| run_client(host, client, line).json();
    for (name, here, there) in [("a", 0, 1), ("b", 1, 0)] {
        run(&format!(
            "sandbox create {name} small --label job=7 --host host-{here}"
        ));
        run(&format!("exec {name} -- touch /root/{name}"));
        run(&format!("fork {name} {name}-fork --host host-{there}"));
        let found = run(&format!("exec {name}-fork -- ls /root/{name}"));
        assert_eq!(stdout_of(&found), format!("/root/{name}\n"));
        run(&format!("sandbox rm --forget {name}-fork"));
    }
    assert_eq!(list_names(&run("sandbox list --label job=7")), ["a", "b"]);
    run("sandbox rm --forget --label job=7");
}

/// A sandbox that a request with an idempotency key has created.
pub(super) struct KeyedCreation {
    line: String,
    id: String,
}

impl KeyedCreation {
    /// Creates it through host 0, with the programs that this host has at present.
    pub(super) fn send(fleet: &Fleet, holder: usize) -> Self {
        let options = format!("--key k{holder} --host host-{holder} {KEYED_OPTIONS}");
        let line = format!("sandbox create keyed-{holder} small {options}");
        let id = id_of(&run_line(fleet.host(0), &line));
        Self { line, id }
    }

    /// Retries the request in the mixed cluster, and then removes the sandbox.
    pub(super) fn check_retries(&self, fleet: &Fleet, release: &Release) {
        let Self { line, id } = self;
        for host in KINDS_OF_HOSTS.map(|i| fleet.host(i)) {
            for client in [Some(release), None] {
                assert_eq!(id_of(&run_client(host, client, line).json()), *id);
            }
            let changed = run_client(host, None, &format!("{line} --env B=2"));
            changed.assert_refused(EXIT_CONFLICT, "belongs to another request");
        }
        run_line(fleet.host(0), &format!("sandbox rm --forget {id}"));
    }
}

/// A present host and a host of the last release, which share a store and form no cluster.
struct HostPair {
    // Each field needs the later ones to clean up.
    old: TestHost,
    new: TestHost,
    _store: StoreProcess,
    _dir: TempDir,
}

impl HostPair {
    fn start() -> Self {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let (data, identity) = (dir.path().join("data"), dir.path().join("identity"));
        let store = StoreProcess::start(&data, "127.0.0.1:0");
        issue_certificate(&data, "host", &identity);
        let prepare = || {
            let mut host = TestHost::prepare();
            host.add_option("--store", &store.addr);
            host.add_option("--store-identity", &identity);
            host
        };
        let (mut new, mut old) = (prepare(), prepare());
        new.add_option("--feature", "datasets");
        new.start();
        new.import_small();
        old.add_option("--domain-key", new.state().join("domain.key"));
        old.use_release(Some(&Release::find(LAST)));
        old.start();
        Self {
            old,
            new,
            _store: store,
            _dir: dir,
        }
    }
}

/// During a rolling upgrade, a sandbox can fail over to a host that still waits for its turn.
#[test]
fn host_of_the_last_release_restores_a_new_checkpoint_in_its_own_cgroup() {
    let HostPair { new, old, .. } = &mut HostPair::start();
    let id = id_of(&old.create("a"));
    start_counter(old, "a");
    run_line(old, "sandbox rm a");
    new.stop();
    let [from, to] = [&*old, &*new].map(|host| host.state().join("runtime"));
    run_command("cp", &["-aT".as_ref(), from.as_os_str(), to.as_os_str()]);
    new.start();
    run_line(new, "restore a");
    assert_eq!(ask_counter(new, "a"), Some(2));
    run_line(new, "sandbox rm a");
    run_line(old, "restore a");
    assert_eq!(old.processes(&id).len(), 2);
    assert_eq!(ask_counter(old, "a"), Some(3));
    run_line(old, "sandbox rm a");
}

#[test]
fn host_of_the_last_release_restores_new_groups_once_it_meets_their_needs() {
    let HostPair { new, old, .. } = &mut HostPair::start();
    run_line(new, "volume create out");
    let group = json!({"services": [{"name": "app", "image": "small"}]});
    let out = json!([{"name": "out", "path": "/out"}]);
    for (name, volumes) in [("resized", json!([])), ("writer", out)] {
        let needs = ["datasets"];
        let request =
            json!({"name": name, "image": "", "group": group, "volumes": volumes, "needs": needs});
        let create = calls::create_sandbox(&serde_json::from_value(request).unwrap());
        new.api().ask(create).unwrap();
    }
    run_line(new, "sandbox resize resized --cpus 1");
    run_line(new, "sandbox rm resized writer");
    // A host without a cluster learns of others' sandboxes only at its start.
    old.stop();
    old.start();

    for name in ["resized", "writer"] {
        let refused = old.cli(["restore", name]);
        refused.assert_refused(EXIT_INVALID, "needs the feature datasets");
    }
    let rival = old.cli("sandbox create rival small --volume out:/v".split(' '));
    assert!(rival.stderr.contains("is the writer"), "{rival:?}");
    old.stop();
    old.add_option("--feature", "datasets");
    old.start();
    let resized = run_line(old, "restore resized");
    assert_eq!(resized["sandbox"]["limits"]["cpu_millis"], 1000);
    run_line(old, "restore writer");
    old.exec("writer", "echo later >/out/note");
    for host in [&*old, &*new] {
        assert_eq!(
            host.cli(["volume", "read", "out", "note"]).stdout,
            "later\n"
        );
    }
    run_line(old, "sandbox rm resized writer");
}
