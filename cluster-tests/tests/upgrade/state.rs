//! A state with one of everything, written by a release and checked after the upgrade.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, run_command};

use super::operator::Operator;
use super::read_recorded_turn;

const MAKE_FILES: &str = "cd /root; mkdir -p d/e; seq 100000 > d/large; ln d/large hard; \
    ln -s d link; chown 7:8 d/e; chmod 2750 d/e; truncate -s 1G sparse; rm /etc/issue";
const LIST_FILES: &str = "cd /root; find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort; \
    stat -c %s sparse; md5sum d/large once; ls /etc/issue*";
/// Its output is too long for the turn's record, so it lies in chunks.
const KEYED: &str = "echo ran >> /root/once; seq 5000; exit 3";

const USE_PYTHON_CLIENT: &str = r#"
import sys, tidepool
assert tidepool.__file__.startswith(sys.argv[2]), tidepool.__file__
with tidepool.Client([sys.argv[1]]) as client, client.create("small") as sandbox:
    print(client.get("files").exec("cat /root/once").text, end="")
    sandbox.files.write("/root/a", "written\n")
    sandbox.stop()
    sandbox.restore()
    print(sandbox.exec("cat /root/a").text, end="")
"#;

/// The answers of the release, which the present daemon must repeat.
pub(crate) struct WrittenState {
    images: Value,
    turns: Value,
    checkpoints: Value,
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
    pub(crate) fn write(host: &TestHost, release: &Release) -> Self {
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
        let operator = Operator::connect(host, release);
        operator.run("retention set --keep-last 7 --daily 3");
        operator.run("retention set --sandbox stopped --keep-last 1");
        Self {
            images: host.cli(["image", "list"]).json(),
            turns: host.cli(["turn", "list", "files"]).json(),
            checkpoints: host.cli(["checkpoint", "list", "stopped"]).json(),
            rules: operator.run("retention show"),
            running_pids: list_pids(host, "running"),
            files,
            keyed,
        }
    }

    /// Checks all that does not need a restore of processes. Counts `running` and `paused` to 2.
    pub(crate) fn check(&self, host: &TestHost, release: &Release) {
        assert_eq!(host.cli(["image", "list"]).json(), self.images);
        assert_eq!(host.cli(["turn", "list", "files"]).json(), self.turns);
        let checkpoints = host.cli(["checkpoint", "list", "stopped"]).json();
        assert_eq!(checkpoints, self.checkpoints);
        let operator = Operator::connect(host, release);
        assert_eq!(operator.run("retention show"), self.rules);
        operator.run("retention plan");
        // A collection must find all that the old records need.
        operator.collect_garbage();

        assert_eq!(list_pids(host, "running"), self.running_pids);
        assert_eq!(ask_counter(host, "running"), Some(2));
        let paused = host.cli(["sandbox", "show", "paused"]).json();
        assert_eq!(paused["state"], "paused");
        host.cli(["sandbox", "resume", "paused"]).json();
        assert_eq!(ask_counter(host, "paused"), Some(2));

        host.cli(["restore", "files"]).json();
        let again = run_keyed(host);
        assert_eq!(again["replayed"], true, "{again}");
        assert_eq!(read_recorded_turn(&again), self.keyed["turn"]);
        assert_eq!(stdout_of(&again), stdout_of(&self.keyed));
        assert_eq!(stdout_of(&host.exec("files", LIST_FILES)), self.files);
        host.cli(["fork", "files", "early", "--checkpoint=@2"])
            .json();
        host.exec("early", "cd /root; test -e sparse && test ! -e once");
        host.create("created-later");
    }
}

pub(crate) fn check_python_client(host: &TestHost, release: &Release) {
    let package = release.find_python_client().expect("a Python client");
    let ops = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops");
    let venv = run_command(
        ops.join("venv"),
        &[ops.join("python/requirements/test.txt")],
    );
    let mut python = Command::new(Path::new(venv.trim()).join("bin/python"));
    python.args(["-B", "-c", USE_PYTHON_CLIENT]);
    python.args([&host.socket(), &package]);
    let output = CommandOutput::from(python.env("PYTHONPATH", &package).output().unwrap());
    assert_eq!(output.stdout, "ran\nwritten\n", "{output:?}");
}
