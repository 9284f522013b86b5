//! Real programs go on after a restore, in a fork beside their parent, and on another host.
//!
//! Each script in `servers/` and `programs/` runs in the root file system of that name. Its `start`
//! builds state, and `check N` changes that state for the Nth time and compares it.

mod blocked_calls;
mod cpython;
mod plain_results;
pub(crate) mod preloaded_library;

use std::fs;
use std::path::{Path, PathBuf};

use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, build_rootfs};

const PRELUDE: &str = include_str!("prelude.sh");

struct Program {
    name: String,
    script: String,
}

impl Program {
    fn read(path: PathBuf) -> Self {
        Self {
            name: path.file_stem().unwrap().to_str().unwrap().into(),
            script: format!("{PRELUDE}\n{}", fs::read_to_string(path).unwrap()),
        }
    }

    fn call(&self, host: &TestHost, sandbox: &str, function: &str) {
        let script = format!("exec 2>&1\n{}\n{function}", self.script);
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
            "{function} in {sandbox}: {}{done:?}",
            stdout_of(&document)
        );
    }

    fn check_restore_and_fork(&self, host: &TestHost, image: &str) {
        let (name, fork) = (self.name.as_str(), &format!("{}-fork", self.name));
        let mut create = vec![
            "sandbox",
            "create",
            name,
            "--image",
            image,
            "--require-processes",
            "--host=host-0",
        ];
        create.extend((name == "bubblewrap").then_some("--nested-namespaces"));
        host.cli(create).json();
        self.call(host, name, "start; check 1");
        let restored = host.cli(["restore", "--force", name]).json();
        assert!(restored["sandbox"]["identity_lost"].is_null(), "{restored}");
        self.call(host, name, "check 2");
        host.cli(["fork", name, fork]).json();
        self.call(host, fork, "check 3");
        host.cli(["sandbox", "rm", "--forget", fork]).json();
    }
}

fn check_programs(image: &str) {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/programs");
    let scripts = fs::read_dir(scripts.join(image)).unwrap();
    let programs = Vec::from_iter(scripts.map(|entry| Program::read(entry.unwrap().path())));
    assert!(!programs.is_empty());
    let root = build_rootfs(image);
    let mut fleet = Fleet::new(3);
    let first = fleet.host(0);
    first
        .cli(["image", "import", image, root.to_str().unwrap()])
        .json();
    for program in &programs {
        program.check_restore_and_fork(first, image);
    }
    fleet.kill_machine(0);
    for program in &programs {
        program.call(fleet.host(1), &program.name, "check 3");
        let shown = fleet.host(1).cli(["sandbox", "show", &program.name]).json();
        assert_ne!(shown["host"], "host-0");
        assert!(shown["identity_lost"].is_null(), "{shown}");
    }
}

#[test]
fn servers_and_tools_go_on() {
    check_programs("servers");
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn browsers_and_runtimes_go_on() {
    check_programs("programs");
}
