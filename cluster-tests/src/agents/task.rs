//! Tasks of ten steps, whose log shows every step that was lost or ran twice. The scripted model
//! dictates them to the agents of `tests/agents.rs` and `bench/turns`.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidepool_model_server::script::Script;
use tidepool_model_server::server::Behavior;

use crate::TestHost;
use crate::output::stdout_of;

/// Starts a server that counts its connections in memory.
const START_SERVER: &str = "setsid python3 -c \"import socket; \
    s = socket.create_server(('127.0.0.1', 8000)); open('ready', 'w'); \
    [s.accept()[0].send(b'count %d' % n) for n in range(99)]\" </dev/null >/dev/null 2>&1 & \
    until [ -e ready ]; do sleep 0.05; done";
const ASK_SERVER: &str = "python3 -c \"import socket; \
    print(socket.create_connection(('127.0.0.1', 8000)).recv(99).decode())\" >> log";
const WRITE_TEST: &str = "printf 'import unittest\\nclass T(unittest.TestCase):\\n \
    def test(self): assert open(\"log\").read(1) == \"0\"\\n' > test_log.py";
const RUN_TESTS: &str = "python3 -m unittest 2>&1 | tail -n 1 >> log";
const READ: &str = "grep -c def /usr/lib/python3.11/os.py";
/// mini-swe-agent ends only on this command.
const SUBMIT: &str = "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Appends and a test run.
    Files,
    /// The same with a server in the background.
    Server,
}

impl Task {
    pub const STEPS: usize = 10;

    /// Returns the work of a step, and the lines that it adds to the log.
    fn choose_work(self, step: usize) -> (&'static str, &'static str) {
        match (self, step) {
            (Self::Server, 1) => (START_SERVER, ""),
            (Self::Server, 3) => (ASK_SERVER, "count 0\n"),
            (Self::Server, 8) => (ASK_SERVER, "count 1\n"),
            (_, 4) => (WRITE_TEST, ""),
            (_, 6) => (RUN_TESTS, "OK\n"),
            _ => (READ, ""),
        }
    }

    /// Makes a model dictate this task. Each step logs its number first, and takes 0.3 s or more.
    /// `SUBMIT` follows as an eleventh command, which logs nothing.
    pub fn to_behavior(self, latency: RangeInclusive<Duration>) -> Behavior {
        let line = |n| format!("echo {n} >> log; {}; sleep 0.3\n", self.choose_work(n).0);
        let lines: String = (0..Self::STEPS).map(line).collect();
        Behavior::new(Script::parse(&(lines + SUBMIT)), latency)
    }

    /// Returns the log of a run without faults.
    pub fn expected_log(self) -> String {
        let lines = |n| format!("{n}\n{}", self.choose_work(n).1);
        (0..Self::STEPS).map(lines).collect()
    }

    /// Returns the log, which is empty if no step has begun.
    pub fn read_log(host: &TestHost, sandbox: &str) -> String {
        stdout_of(&host.try_exec(sandbox, "cat /workspace/log"))
    }

    /// Returns whether a step has begun in the sandbox with this id. Ends no turn.
    pub fn has_begun(host: &TestHost, id: &str, step: usize) -> bool {
        let log = std::fs::read_to_string(host.upper_dir(id).join("workspace/log"));
        log.is_ok_and(|log| log.lines().any(|line| line.parse() == Ok(step)))
    }
}
