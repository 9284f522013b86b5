//! Runs a script with the Python client of a release, or with the present one.

use std::path::Path;
use std::process::Command;

use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, run_command};

const PROLOGUE: &str = r#"
import sys, tidepool
assert tidepool.__file__.startswith(sys.argv[2]), tidepool.__file__
HOSTS = [sys.argv[1]]
"#;

/// The script finds the host's socket in `HOSTS`.
pub(super) fn run_python(
    host: &TestHost,
    release: Option<&Release>,
    script: &str,
) -> CommandOutput {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let ops = tests.with_file_name("ops");
    let package = release.map_or_else(|| ops.join("python"), Release::locate_python_client);
    // This small environment has the client's dependencies.
    let venv = run_command(ops.join("venv"), &[tests.join("e2b/requirements.txt")]);
    let mut python = Command::new(Path::new(venv.trim()).join("bin/python"));
    python.args(["-B", "-c", &[PROLOGUE, script].concat()]);
    python.args([&host.socket(), &package]);
    python.env("PYTHONPATH", &package).output().unwrap().into()
}
