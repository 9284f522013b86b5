//! A sandbox that rewrites one file in every turn, and notices every lost, doubled or damaged turn.
//! `main.rs` runs one for each host.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, TestHost, program};

/// The pause after a failed turn.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// The sockets of the hosts. A dead host has none.
pub(crate) struct Entrances(Mutex<Vec<Entrance>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entrance {
    socket: Option<PathBuf>,
    deaths: u64,
}

impl Entrances {
    pub(crate) fn new(sockets: impl Iterator<Item = PathBuf>) -> Self {
        let open = |socket| Entrance { socket, deaths: 0 };
        Self(Mutex::new(sockets.map(Some).map(open).collect()))
    }

    pub(crate) fn close(&self, host: usize) {
        let entrance = &mut self.0.lock().expect("no holder panics")[host];
        (entrance.socket, entrance.deaths) = (None, entrance.deaths + 1);
    }

    pub(crate) fn open(&self, host: usize, socket: PathBuf) {
        self.0.lock().expect("no holder panics")[host].socket = Some(socket);
    }

    fn read(&self, host: usize) -> Entrance {
        self.0.lock().expect("no holder panics")[host].clone()
    }

    /// Runs the command line through a host. As a client with several hosts does, it asks host 0
    /// if that one is dead, or dies meanwhile.
    pub(crate) fn run_cli(&self, host: usize, arguments: &[&str]) -> CommandOutput {
        let before = self.read(host);
        let output = before.socket.as_ref().map(|socket| {
            let mut command = Command::new(program("tidepool"));
            command.env_remove("TIDEPOOL_HOSTS").stdin(Stdio::null());
            command
                .arg("--socket")
                .arg(socket)
                .arg("--json")
                .args(arguments);
            CommandOutput::from(command.output().expect("the command line runs"))
        });
        let is_final = |output: &CommandOutput| output.code == 0 || self.read(host) == before;
        output
            .filter(is_final)
            .unwrap_or_else(|| self.run_cli(0, arguments))
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) turns: u64,
    /// The client got an error, or the command could not write its file.
    pub(crate) failed: u64,
    /// Their result was returned, and the next turn did not find their work.
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    /// The next turn found other content than they wrote.
    pub(crate) damaged: u64,
}

/// The counts of all writers.
#[derive(Default)]
pub(crate) struct Tally(Mutex<Counts>);

impl Tally {
    pub(crate) fn read(&self) -> Counts {
        *self.0.lock().expect("no holder panics")
    }

    pub(crate) fn count_turns(&self) -> u64 {
        self.read().turns
    }

    fn update(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.0.lock().expect("no holder panics"));
    }
}

pub(crate) fn name_sandbox(host: usize) -> String {
    format!("writer-{host}")
}

pub(crate) struct Writer {
    host: usize,
    file_mib: u64,
    /// The number of the last turn that was sent.
    sent: u64,
    /// The number of the last turn that succeeded, and the hash of its file.
    confirmed: (u64, String),
}

impl Writer {
    pub(crate) fn create(host: &TestHost, number: usize, file_mib: u64) -> Self {
        let name = name_sandbox(number);
        host.create(&name);
        let script = "cd /root && echo 0 > turn && : > file && sha1sum < file";
        Self {
            host: number,
            file_mib,
            sent: 0,
            confirmed: (0, stdout_of(&host.exec(&name, script)).trim().to_owned()),
        }
    }

    /// Runs a turn that reports the state which it finds, and then replaces it.
    pub(crate) fn run_turn(&mut self, entrances: &Entrances, tally: &Tally) {
        self.sent += 1;
        let (turn, name) = (self.sent, name_sandbox(self.host));
        let script = format!(
            "cd /root && cat turn && sha1sum < file && head -c {}M /dev/urandom > file && \
             echo {turn} > turn && sha1sum < file",
            self.file_mib
        );
        let key = format!("turn-{turn}");
        let exec = ["exec", &name, "--key", &key, "--", "sh", "-c", &script];
        let output = entrances.run_cli(self.host, &exec);
        let result: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let text = (exit_code_of(&result) == Some(0)).then(|| stdout_of(&result));
        let lines: Vec<&str> = text.iter().flat_map(|text| text.lines()).collect();
        let [found_turn, found_hash, new_hash] = lines[..] else {
            eprintln!("turn {turn} of {name} failed: {output:?}");
            tally.update(|counts| counts.failed += 1);
            return std::thread::sleep(FAILURE_PAUSE);
        };
        let found_turn: u64 = found_turn.parse().unwrap_or(0);
        let (last_turn, last_hash) =
            std::mem::replace(&mut self.confirmed, (turn, new_hash.into()));
        tally.update(|counts| {
            counts.turns += 1;
            counts.lost += last_turn.saturating_sub(found_turn);
            counts.doubled += u64::from(found_turn == turn);
            // A failed turn in between may have left any content.
            let follows = found_turn == last_turn && last_turn + 1 == turn;
            counts.damaged += u64::from(follows && found_hash != last_hash);
        });
    }

    /// Restores the sandbox from the store, and checks its state with one more turn.
    pub(crate) fn check_restore(&mut self, host: &TestHost, entrances: &Entrances, tally: &Tally) {
        let restored = host.cli(["restore", "--force", &name_sandbox(self.host)]);
        if restored.code != 0 {
            eprintln!("the last restore failed: {restored:?}");
            tally.update(|counts| counts.lost += 1);
        }
        self.run_turn(entrances, tally);
    }
}
