//! Results of the command line, and the fields of its JSON documents that many tests read.

use std::process::{Child, Output};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

// Exit codes of `tidepool`, as in `ErrorKind::exit_code`.
pub const EXIT_FAILED: i32 = 1;
pub const EXIT_INVALID: i32 = 2;
pub const EXIT_PARTIAL: i32 = 3;
pub const EXIT_NOT_FOUND: i32 = 10;
pub const EXIT_CONFLICT: i32 = 11;
pub const EXIT_UNAVAILABLE: i32 = 12;
pub const EXIT_CORRUPTION: i32 = 13;

/// The result of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, or -1 if a signal ended the command.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(o: Output) -> Self {
        Self {
            code: o.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&o.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&o.stderr).into_owned(),
        }
    }
}

impl CommandOutput {
    /// Waits for the end of a command whose output is piped.
    pub fn wait_for(command: Child) -> Self {
        command.wait_with_output().expect("it ends").into()
    }

    /// Parses the JSON document on stdout. The command must have succeeded.
    pub fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    /// Asserts that the command has failed with this exit code, and has `reason` on stderr.
    #[track_caller]
    pub fn assert_refused(&self, code: i32, reason: &str) {
        assert!(
            self.code == code && self.stderr.contains(reason),
            "expected exit code {code} and {reason:?}: {self:?}"
        );
    }
}

/// Returns the verdict in the document of an exec.
pub fn verdict_of(exec: &Value) -> &str {
    let verdict = exec["turn"]["verdict"].as_str();
    verdict.unwrap_or_else(|| panic!("no verdict in {exec}"))
}

/// Returns the exit code in the document of an exec. Returns `None` if the document has none, as
/// after a signal or a failed request.
pub fn exit_code_of(exec: &Value) -> Option<u64> {
    exec["status"]["code"].as_u64()
}

/// Decodes stdout in the document of an exec.
pub fn stdout_of(exec: &Value) -> String {
    decode_output(exec, "stdout_base64").unwrap_or_else(|| panic!("no stdout in {exec}"))
}

/// Decodes stderr in the document of an exec.
pub fn stderr_of(exec: &Value) -> String {
    decode_output(exec, "stderr_base64").unwrap_or_else(|| panic!("no stderr in {exec}"))
}

fn decode_output(exec: &Value, field: &str) -> Option<String> {
    let bytes = STANDARD.decode(exec[field].as_str()?);
    Some(String::from_utf8_lossy(&bytes.expect("valid base64")).into_owned())
}

/// Describes the document of an exec for a failed assertion, with readable output.
pub(crate) fn describe_exec(exec: &Value) -> String {
    let [stdout, stderr] = ["stdout_base64", "stderr_base64"]
        .map(|field| decode_output(exec, field).unwrap_or_default());
    format!("stdout: {stdout}\nstderr: {stderr}\n{exec}")
}

/// Asserts that the script of an exec has exited with an error, and has `reason` on stderr.
#[track_caller]
pub fn assert_script_failed(exec: &Value, reason: &str) {
    let has_failed = exit_code_of(exec).is_some_and(|code| code != 0);
    assert!(
        has_failed && stderr_of(exec).contains(reason),
        "expected a failure with {reason:?}\n{}",
        describe_exec(exec)
    );
}

/// Returns the id in the document of a sandbox.
pub fn id_of(sandbox: &Value) -> String {
    let id = sandbox["id"].as_str();
    id.unwrap_or_else(|| panic!("no id in {sandbox}"))
        .to_owned()
}
