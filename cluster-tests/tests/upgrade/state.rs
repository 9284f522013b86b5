//! A state with one of everything, written by a release and checked after the upgrade.

use serde_json::Value;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};

use super::listings::{Listings, assert_kept};
use super::operator::Operator;
use super::python::run_python;
use super::read_recorded_turn;

const MAKE_FILES: &str = "cd /root; mkdir -p d/e; seq 100000 > d/large; ln d/large hard; \
    ln -s d link; chown 7:8 d/e; chmod 2750 d/e; truncate -s 1G sparse; rm /etc/issue";
const LIST_FILES: &str = "cd /root; find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort; \
    stat -c %s sparse; md5sum d/large once; ls /etc/issue*";
/// Its output is too long for the turn's record, so it lies in chunks.
const KEYED: &str = "echo ran >> /root/once; seq 5000; exit 3";
const LISTINGS: [&str; 3] = ["image list", "turn list files", "checkpoint list stopped"];

const USE_PYTHON_CLIENT: &str = r#"
with tidepool.Client(HOSTS) as client, client.create("small") as sandbox:
    print(client.get("files").exec("cat /root/once").text, end="")
    sandbox.files.write("/root/a", "written\n")
    sandbox.stop()
    sandbox.restore()
    print(sandbox.exec("cat /root/a").text, end="")
"#;

/// The answers of the release, which the present daemon must repeat.
pub(crate) struct WrittenState {
    listings: Listings,
    rules: Value,
    files: String,
    keyed: Value,
    running_pids: Vec<u32>,
}

fn run_keyed(host: &TestHost) -> Value {
    let output = host.cli(["exec", "files", "--key=once", "--", "sh", "-c", KEYED]);
    assert_eq!(output.code, 3, "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

fn list_pids(host: &TestHost, sandbox: &str) -> Vec<u32> {
    host.processes(&id_of(&host.cli(["sandbox", "show", sandbox]).json()))
}

impl WrittenState {
    /// Leaves `running` and `paused` with their counters at 1, `stopped` at 2 and its `fork` at 3.
    pub(crate) fn write(host: &TestHost, commit: &str) -> Self {
        host.create("files");
        host.exec("files", MAKE_FILES);
        let keyed = run_keyed(host);
        let files = stdout_of(&host.exec("files", LIST_FILES));
        for name in ["running", "paused", "stopped"] {
            host.create(name);
            host.exec(name, &format!("echo {name} > /root/note"));
            start_counter(host, name);
        }
        assert_eq!(ask_counter(host, "stopped"), Some(2));
        host.cli(["fork", "stopped", "fork"]).json();
        assert_eq!(ask_counter(host, "fork"), Some(3));
        host.cli(["sandbox", "pause", "paused"]).json();
        for name in ["files", "stopped", "fork"] {
            host.cli(["sandbox", "rm", name]).json();
        }
        let operator = Operator::connect(host);
        operator.run("retention set --keep-last 7 --daily 3");
        operator.run("retention set --sandbox stopped --keep-last 1");
        Self {
            listings: Listings::record(host, commit, &LISTINGS),
            rules: operator.run("retention show"),
            running_pids: list_pids(host, "running"),
            files,
            keyed,
        }
    }

    /// Checks that the daemon has adopted `running` and `paused`, and counts both to 2.
    pub(crate) fn check_adoption(&self, host: &TestHost) {
        assert_eq!(list_pids(host, "running"), self.running_pids);
        assert_eq!(ask_counter(host, "running"), Some(2));
        let paused = host.cli(["sandbox", "show", "paused"]).json();
        assert_eq!(paused["state"], "paused");
        host.cli(["sandbox", "resume", "paused"]).json();
        assert_eq!(ask_counter(host, "paused"), Some(2));
    }

    /// Checks all that concerns no processes.
    pub(crate) fn check(&self, host: &TestHost) {
        self.listings.check(host);
        let operator = Operator::connect(host);
        assert_kept(&self.rules, &operator.run("retention show"));
        operator.run("retention plan");
        // A collection must find all that the old records need.
        operator.collect_garbage();

        host.cli(["restore", "files"]).json();
        let again = run_keyed(host);
        assert_eq!(again["replayed"], true, "{again}");
        assert_kept(&self.keyed["turn"], &read_recorded_turn(&again));
        assert_eq!(stdout_of(&again), stdout_of(&self.keyed));
        assert_eq!(stdout_of(&host.exec("files", LIST_FILES)), self.files);
        host.cli(["fork", "files", "early", "--checkpoint=@2"])
            .json();
        host.exec("early", "cd /root; test -e sparse && test ! -e once");
        host.create("created-later");
        let python = run_python(host, None, USE_PYTHON_CLIENT);
        assert_eq!(python.stdout, "ran\nwritten\n", "{python:?}");
    }
}
