//! The fuzzer of touches: beside a ticking server, no turn that touches the server may keep its
//! dump, and each kept dump must restore. `tidepool-effect-fuzz touches` runs it.
//!
//! Each touch follows a turn that has kept the dump, so that no other cause can hide a miss.

mod ways;

use std::io::{Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::{Api, ExecAnswer, calls};
use tidepool_cluster_tests::random::Random;
use tidepool_proto::api::{CreateSandbox, ExecRequest, RestoreRequest, SendInput};
use tidepool_proto::turn::ExitStatus;

use crate::recover::STOP;
use ways::{Act, COUNTED, FLEETING_CHANGES, HARMLESS, PYTHON_PRELUDE, UNCOUNTED};

/// The name of the sandbox, and the key of its server's command.
const NAME: &str = "server";
/// A limit for hangs.
const PATIENCE: Duration = Duration::from_secs(60);
/// If so many harmless turns in a row dump, the option does not work.
const MAX_NEEDLESS_DUMPS: usize = 20;

/// The server's timer slack while it has no order. An order is its name modulo this number.
const NO_ORDER: u32 = 50021;

/// Counts of the work done in a run.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Counts {
    pub turns: u64,
    /// Turns that kept the dump.
    pub kept: u64,
    pub touches: u64,
    /// Restores of a checkpoint with a kept dump.
    pub restores: u64,
    pub findings: u64,
}

/// Runs each seed until it has made every touch and taken `turns`. `report` gets each finding.
pub fn run(seeds: Range<u64>, turns: u64, report: impl Fn(&str)) -> Result<Counts> {
    // An idle checkpoint could save a touch in place of the turn under test.
    let host = TestHost::with_options(["--checkpoint-idle-after=0s".into()]);
    let mut counts = Counts::default();
    for seed in seeds.take_while(|_| !STOP.load(Ordering::Relaxed)) {
        if let Err(e) = SeedRun::start(&host, seed, &mut counts)?.take_turns(turns) {
            counts.findings += 1;
            report(&format!("seed {seed}: {e:#}"));
        }
        host.api().ask(calls::remove_sandbox(NAME, true))?;
    }
    Ok(counts)
}

/// One seed under way. Errors of its methods are findings.
struct SeedRun<'a> {
    host: &'a TestHost,
    api: Api,
    id: String,
    rng: Random,
    counts: &'a mut Counts,
    /// The server's process on the host, and the count that it has to show.
    pid: u32,
    count: u64,
    input_bytes: u64,
    /// The number of the last turn, and whether all turns since the last check have kept the dump.
    turn: u64,
    is_kept: bool,
}

impl<'a> SeedRun<'a> {
    fn start(host: &'a TestHost, seed: u64, counts: &'a mut Counts) -> Result<Self> {
        let api = host.api();
        let created = api.ask(calls::create_sandbox(&CreateSandbox {
            name: NAME.into(),
            image: "small".into(),
            require_processes: true,
            skip_untouched_servers: true,
            ignore: Vec::from_iter((seed % 2 == 1).then(|| "/w/mapped".into())),
            ..CreateSandbox::default()
        }))?;
        let argv = ["python3", "-ISc", include_str!("inside/server.py")];
        let server = ExecRequest {
            argv: argv.map(String::from).into(),
            key: NAME.into(),
            background: true,
            stdin: true,
            ..ExecRequest::default()
        };
        api.start_command(NAME, &server)?;
        Ok(Self {
            host,
            api,
            id: created.id.to_string(),
            rng: Random::for_fuzzer(seed),
            counts,
            pid: 0,
            count: 0,
            input_bytes: 0,
            turn: 0,
            is_kept: false,
        })
    }

    fn take_turns(&mut self, turns: u64) -> Result<()> {
        let end = self.counts.turns + turns;
        self.wait_for_count()?;
        self.reach_kept_dump()?;
        self.make_every_touch()?;
        while self.counts.turns < end && !STOP.load(Ordering::Relaxed) {
            self.make_every_touch()?;
        }
        Ok(())
    }

    fn make_every_touch(&mut self) -> Result<()> {
        let counted = COUNTED.iter().map(|act| (*act, 1));
        let mut left = Vec::from_iter(counted.chain(UNCOUNTED.iter().map(|act| (*act, 0))));
        while !left.is_empty() && !STOP.load(Ordering::Relaxed) {
            let (act, raise) = left.swap_remove(self.rng.below(left.len() as u64) as usize);
            let checked = self.check_touch(act, raise);
            checked.with_context(|| format!("turn {}, {act:?}", self.turn))?;
        }
        Ok(())
    }

    fn check_touch(&mut self, act: Act, raise: u64) -> Result<()> {
        self.act(act)?;
        self.count += raise;
        self.wait_for_count()?;
        if !matches!(act, Act::Shell(_) | Act::Python(_) | Act::Poll(_)) {
            // This touch may have come between two turns.
            self.run_shell("true")?;
        }
        ensure!(!self.is_kept, "the dump was kept after a touch");
        self.counts.touches += 1;
        if matches!(act, Act::ChangeClosedFile) {
            self.await_order("open")?;
        } else if self.rng.one_in(8) {
            self.reach_kept_dump()?;
            self.give_order("thread")?;
        }
        self.reach_kept_dump()?;
        if self.rng.one_in(6) {
            self.check_restore()?;
            self.reach_kept_dump()?;
        }
        Ok(())
    }

    /// Takes harmless turns, of which the last keeps the dump.
    fn reach_kept_dump(&mut self) -> Result<()> {
        let mut dumps = Vec::new();
        while dumps.len() < MAX_NEEDLESS_DUMPS {
            self.is_kept = true;
            let script = *self.rng.pick(HARMLESS);
            let turn = self.run_shell(script)?.turn;
            if !self.is_kept {
                dumps.push(turn.evidence.reasons.into_iter().next());
            } else if self.rng.one_in(2) {
                return Ok(());
            }
        }
        bail!("harmless turns do not keep the dump: {dumps:?}")
    }

    fn check_restore(&mut self) -> Result<()> {
        let describe = "ls -R; cat held log closed mapped; [ ! -e other ] || cat other";
        let before = self.run_shell(describe)?;
        self.counts.restores += u64::from(self.is_kept);
        let request = RestoreRequest {
            force: true,
            ..RestoreRequest::default()
        };
        self.api.ask(calls::restore_sandbox(NAME, &request))?;
        self.pid = 0;
        self.wait_for_count().context("after a restore")?;
        let after = self.run_shell(describe)?;
        ensure!(before.stdout == after.stdout, "the restored files differ");
        Ok(())
    }

    fn act(&mut self, act: Act) -> Result<()> {
        match act {
            Act::Shell(script) => self.run_shell(script).map(drop),
            Act::Python(script) => {
                let script = format!("{PYTHON_PRELUDE}{script}");
                self.run_turn(&["python3", "-BISc", &script]).map(drop)
            }
            Act::Order(order) => self.give_order(order),
            Act::Poll(order) => {
                self.give_order(order)?;
                let script = *self.rng.pick(FLEETING_CHANGES);
                self.run_shell(script).map(drop)
            }
            Act::ChangeClosedFile => {
                self.await_order("close")?;
                self.run_shell("echo $1 >>closed").map(drop)
            }
            Act::Port => self.connect_to_port(),
            Act::Input => {
                let input = SendInput {
                    offset: self.input_bytes,
                    data: "eA==".into(),
                    close: false,
                    checkpoint: false,
                };
                self.input_bytes += 1;
                self.api.ask(calls::send_input(NAME, NAME, &input))
            }
            Act::Signal => (self.api).ask(calls::signal_exec(NAME, NAME, libc::SIGUSR1 as u8)),
        }
    }

    /// Returns when the server has followed the order.
    fn give_order(&self, order: &str) -> Result<()> {
        let slack = format!("/proc/{}/timerslack_ns", self.pid);
        let wait_for_rest = || {
            let since = Instant::now();
            while std::fs::read_to_string(&slack)?.trim().parse() != Ok(NO_ORDER) {
                ensure!(since.elapsed() < PATIENCE, "the server takes no orders");
                std::thread::sleep(Duration::from_millis(2));
            }
            Ok(())
        };
        // A restore gives the server the default slack.
        wait_for_rest()?;
        let add = |sum: u32, byte: u8| (sum * 256 + u32::from(byte)) % NO_ORDER;
        std::fs::write(&slack, order.bytes().fold(0, add).to_string())?;
        wait_for_rest()
    }

    /// Gives an order that the server counts.
    fn await_order(&mut self, order: &str) -> Result<()> {
        self.give_order(order)?;
        self.count += 1;
        self.wait_for_count()
    }

    fn connect_to_port(&self) -> Result<()> {
        let mut stream = UnixStream::connect(self.host.socket())?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let headers = "Host: tidepool\r\nConnection: upgrade\r\nUpgrade: tcp\r\n\r\n";
        write!(
            stream,
            "GET /v1/sandboxes/{NAME}/ports/8000 HTTP/1.1\r\n{headers}"
        )?;
        Ok(stream.read_to_end(&mut Vec::new()).map(drop)?)
    }

    fn run_shell(&mut self, script: &str) -> Result<ExecAnswer> {
        let script = format!("cd /w; read pid _ <facts || :; {script}");
        self.run_turn(&["sh", "-ec", &script, "sh", &self.turn.to_string()])
    }

    fn run_turn(&mut self, argv: &[&str]) -> Result<ExecAnswer> {
        let request = ExecRequest {
            argv: argv.iter().map(|word| word.to_string()).collect(),
            ..ExecRequest::default()
        };
        let done = self.api.exec(NAME, &request)?;
        let said = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status == ExitStatus::Code(0), "{argv:?}: {said}");
        let is_kept = done.turn.evidence.kept_dump().is_some();
        // The server's command has checkpoints at an interval, which dump.
        self.is_kept &= is_kept && done.turn.turn.0 == self.turn + 1;
        self.turn = done.turn.turn.0;
        self.counts.turns += 1;
        self.counts.kept += u64::from(is_kept);
        if std::env::var_os("TIDEPOOL_FUZZ_TRACE").is_some() {
            let script = argv[2].lines().last().unwrap_or_default();
            eprintln!("{script} => {:?}", done.turn.evidence.reasons.first());
        }
        Ok(done)
    }

    fn wait_for_count(&mut self) -> Result<()> {
        let read_count = |pid: u32| -> Option<u64> {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
            name.trim().strip_prefix("count ")?.parse().ok()
        };
        let since = Instant::now();
        while let seen = read_count(self.pid)
            && seen != Some(self.count)
        {
            if since.elapsed() > PATIENCE {
                let log = self.host.cli(["logs", NAME]).stdout;
                bail!(
                    "the server counts {seen:?}, not {}: {log:.2000}",
                    self.count
                );
            }
            if seen.is_none() {
                let mut pids = self.host.processes(&self.id).into_iter();
                self.pid = pids.find(|pid| read_count(*pid).is_some()).unwrap_or(0);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}
