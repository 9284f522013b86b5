//! A task whose state shows every lost and every doubled turn. `main.rs` kills its hosts.
//!
//! Each turn appends its number to a file and counts once in the memory of a living process.

use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost};

pub(crate) const SANDBOX: &str = "task";

/// Counts the lines that arrive in a pipe. Answers with the count, whether its memory is the same,
/// and the longest time in milliseconds for which it stood still.
const COUNTER: &str = r#"
import hashlib, os, sys, threading, time
pause = 0
def watch():
    global pause
    last = time.time()
    while True:
        time.sleep(0.005)
        now = time.time()
        pause, last = max(pause, now - last), now
threading.Thread(target=watch, daemon=True).start()
memory = bytearray(os.urandom(int(sys.argv[1]) << 20))
first = hashlib.sha1(memory).hexdigest()
count = 0
while True:
    with open("/root/in") as pipe:
        pipe.readline()
    count += 1
    same = hashlib.sha1(memory).hexdigest() == first
    with open("/root/out", "w") as pipe:
        pipe.write(f"{count} {same} {int(pause * 1000)}\n")
    pause = 0
"#;

/// How the state after a turn differs from what it should be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    /// The process counted too few or too many turns, or its memory changed.
    pub(crate) wrong_memory: bool,
}

/// The answer to a turn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer {
    pub(crate) state: State,
    /// The longest time for which the process stood still since the last turn.
    pub(crate) pause: Duration,
}

/// The task in its sandbox.
pub(crate) struct Task {
    turns: u64,
}

impl Task {
    /// Creates the sandbox and starts its process.
    pub(crate) fn start(host: &TestHost, memory_mib: u64) -> Self {
        host.create(SANDBOX);
        let script = format!(
            "cat > /root/counter.py <<'END'\n{COUNTER}\nEND\n\
             mkfifo /root/in /root/out\n\
             python3 /root/counter.py {memory_mib} >/dev/null 2>&1 &"
        );
        host.exec(SANDBOX, &script);
        Self { turns: 0 }
    }

    /// Returns the number of the host that runs the sandbox.
    pub(crate) fn find_host(&self, fleet: &Fleet) -> usize {
        let shown = fleet.host(0).cli(["sandbox", "show", SANDBOX]).json();
        let name = shown["host"].as_str().unwrap_or_default();
        let number = name.strip_prefix("host-").and_then(|n| n.parse().ok());
        number.unwrap_or_else(|| panic!("no host runs the task: {shown}"))
    }

    /// Splits the time from the death of a host to the answer of a command into `STEPS` of
    /// `main.rs`. Empty if no host has restored the sandbox since the death.
    pub(crate) fn split_failover(
        &self,
        asked: &TestHost,
        died: SystemTime,
        took: Duration,
    ) -> Vec<Duration> {
        let arrival = asked.cli(["sandbox", "show", SANDBOX]).json()["arrival"].clone();
        let died = died.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut steps = Vec::new();
        let mut last = died;
        for mark in ["assigned_ms", "began_ms", "fetched_ms", "restored_ms"] {
            let Some(at) = arrival[mark].as_u64().map(Duration::from_millis) else {
                return Vec::new();
            };
            steps.push(at.saturating_sub(last));
            last = at;
        }
        if last < died {
            return Vec::new();
        }
        steps.push((died + took).saturating_sub(last));
        steps
    }

    /// Sends the command of the next turn to a host. The command sleeps `time` after its effects.
    pub(crate) fn begin_turn(&mut self, host: &TestHost, time: Duration) -> Child {
        self.turns += 1;
        let script = format!(
            "echo {} >> /root/log; echo > /root/in; cat /root/out /root/log; sleep {}",
            self.turns,
            time.as_secs_f64()
        );
        let mut command = host.command(["exec", SANDBOX, "--", "sh", "-c", &script]);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("the command line runs")
    }

    /// Waits for the answer, and compares it with the turns so far. Returns `None` if the command
    /// failed or its output cannot be parsed.
    pub(crate) fn finish_turn(&self, command: Child) -> Option<Answer> {
        let output = command.wait_with_output().expect("it ends");
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if exit_code_of(&answer) != Some(0) {
            eprintln!("{answer}\n{}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        let text = stdout_of(&answer);
        let mut lines = text.lines();
        let first: Vec<&str> = lines.next().unwrap_or_default().split(' ').collect();
        let [count, same, pause] = first[..] else {
            eprintln!("{answer}");
            return None;
        };
        let turns: Vec<u64> = lines.filter_map(|line| line.parse().ok()).collect();
        let mut state = State {
            wrong_memory: count != self.turns.to_string() || same != "True",
            ..State::default()
        };
        for turn in 1..=self.turns {
            let count = turns.iter().filter(|t| **t == turn).count() as u64;
            state.lost += u64::from(count == 0);
            state.doubled += count.saturating_sub(1);
        }
        Some(Answer {
            state,
            pause: Duration::from_millis(pause.parse().ok()?),
        })
    }
}
