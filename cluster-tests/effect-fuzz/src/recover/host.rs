//! The recovery fuzzer's daemon, and the requests that `recover/mod.rs` sends to it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tempfile::TempDir;
use tidepool_cluster_tests::api::{Api, ExecAnswer, ProbedStage, calls};
use tidepool_cluster_tests::host::is_qemu;
use tidepool_cluster_tests::{TestHost, run_command};
use tidepool_inspector::pid_ns_inode;
use tidepool_proto::api::{
    CreateSandbox, ExecRequest, ForkRequest, Isolation, MountSpec, RestoreRequest, SandboxInfo,
};

use crate::recover::snapshot::Snapshot;
use crate::recover::{Damage, inside};
use crate::truth::parse_range;

/// The mount point of this program's directory. It exists in the image, so the mount writes
/// nothing to the upper.
const PROGRAM_DIR: &str = "/mnt";
/// A limit for hangs, far longer than a sandbox takes to start or end.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A daemon, and a directory with this program for its sandboxes.
pub(crate) struct Host {
    daemon: TestHost,
    pub(crate) api: Api,
    program: TempDir,
    pub(crate) has_microvms: bool,
}

/// A sandbox that runs.
#[derive(Clone, Debug)]
pub(crate) struct Running {
    pub(crate) name: String,
    id: String,
    lower: PathBuf,
    upper: PathBuf,
    /// Host id of its first process, or of its QEMU.
    init: u32,
}

impl Host {
    pub(crate) fn start(has_microvms: bool) -> Result<Self> {
        let program = tempfile::Builder::new()
            .prefix("tp-fuzz-program-")
            .tempdir_in("/var/tmp")?;
        fs::copy(std::env::current_exe()?, program.path().join("fuzz"))?;
        let daemon = if has_microvms {
            start_with_microvms(program.path())?
        } else {
            TestHost::new()
        };
        // Show the probe set: if the daemon fell back to `walk`, this run tests no probe.
        eprintln!("probe set {}", daemon.cli(["status"]).json()["probe_set"]);
        let api = Api::new(daemon.socket())?;
        Ok(Self {
            daemon,
            api,
            program,
            has_microvms,
        })
    }

    pub(crate) fn create(&self, name: &str) -> Result<Running> {
        let mut request = CreateSandbox {
            name: name.into(),
            image: "small".into(),
            mounts: vec![MountSpec {
                source: self.program.path().display().to_string(),
                target: PROGRAM_DIR.into(),
                read_only: true,
            }],
            require_processes: true,
            ..CreateSandbox::default()
        };
        if self.has_microvms {
            request.mounts.clear();
        }
        let created = self.api.ask(calls::create_sandbox(&request))?;
        self.locate_sandbox(&created)
    }

    fn locate_sandbox(&self, info: &SandboxInfo) -> Result<Running> {
        let id = info.id.to_string();
        Ok(Running {
            name: info.name.clone(),
            lower: tidepool_cluster_tests::rootfs().to_owned(),
            upper: self.daemon.upper_dir(&id),
            init: find_init(&id).context("the sandbox has no first process")?,
            id,
        })
    }

    /// Runs lines as one turn.
    pub(crate) fn exec(&self, sandbox: &str, key: &str, lines: &[String]) -> Result<ExecAnswer> {
        self.run_program(sandbox, key, inside::FLAG, lines)
    }

    /// In a microVM this is a turn, whose checkpoint could make up for a missed change.
    pub(crate) fn snapshot(&self, sandbox: &Running) -> Result<Snapshot> {
        if !self.has_microvms {
            return Snapshot::read(&sandbox.lower, &sandbox.upper, sandbox.init);
        }
        let answer = self.run_program(&sandbox.name, "", inside::SNAPSHOT_FLAG, &[])?;
        serde_json::from_slice(&answer.stdout)
            .with_context(|| String::from_utf8_lossy(&answer.stderr).into_owned())
    }

    fn run_program(
        &self,
        sandbox: &str,
        key: &str,
        flag: &str,
        lines: &[String],
    ) -> Result<ExecAnswer> {
        let mut argv = vec![format!("{PROGRAM_DIR}/fuzz"), flag.to_owned()];
        argv.extend_from_slice(lines);
        let request = ExecRequest {
            argv,
            key: key.into(),
            // With rseq the kernel writes the processor's number into the process's memory, which
            // would make snapshots differ.
            env: vec!["GLIBC_TUNABLES=glibc.pthread.rseq=0".into()],
            ..ExecRequest::default()
        };
        self.api.exec(sandbox, &request)
    }

    /// Kills a sandbox as a dying machine would, and waits for its end. With `daemon`, also kills
    /// and restarts the daemon.
    pub(crate) fn kill(&mut self, sandbox: &Running, daemon: bool) -> Result<()> {
        if daemon {
            self.daemon.kill();
        }
        let init = pid(sandbox.init)?;
        let process = pidfd_open(init, PidfdFlags::empty()).context("the sandbox is gone")?;
        pidfd_send_signal(&process, Signal::KILL)?;
        let limit = Timespec::try_from(HANG_TIMEOUT)?;
        let ended = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&limit))?;
        ensure!(ended == 1, "the sandbox does not end");
        if daemon {
            self.daemon.start();
        }
        Ok(())
    }

    /// Restores a sandbox that was killed. Only snapshots have followed `turn`.
    pub(crate) fn restore(&self, sandbox: &str, turn: u64) -> Result<Running> {
        let request = RestoreRequest {
            checkpoint: self.has_microvms.then(|| format!("@{turn}")),
            ..RestoreRequest::default()
        };
        let call = calls::restore_sandbox(sandbox, &request);
        let done = self.api.ask(call)?;
        self.locate_sandbox(&done.sandbox)
    }

    /// Takes a running sandbox back to the end of a turn. Also returns the progress reports, where
    /// `probe_succeeded` means that the old first process still lived.
    pub(crate) fn roll_back(
        &self,
        sandbox: &Running,
        turn: u64,
    ) -> Result<(Running, Vec<ProbedStage>)> {
        let request = RestoreRequest {
            checkpoint: Some(format!("@{turn}")),
            ..RestoreRequest::default()
        };
        let (done, stages) = self
            .api
            .follow_probing(calls::roll_back(&sandbox.name, &request), || {
                is_init(sandbox.init, &sandbox.id)
            })?;
        Ok((self.locate_sandbox(&done.sandbox)?, stages))
    }

    /// Restores the end of a turn into a new sandbox. Only its files can go `into` another back end.
    pub(crate) fn fork(
        &self,
        sandbox: &str,
        name: &str,
        turn: u64,
        into: Option<Isolation>,
    ) -> Result<Running> {
        let request = ForkRequest {
            files_only: into.is_some(),
            isolation: into,
            name: name.into(),
            checkpoint: Some(format!("@{turn}")),
            ..ForkRequest::default()
        };
        let done = self.api.ask(calls::fork_sandbox(sandbox, &request))?;
        self.locate_sandbox(&done.sandbox)
    }

    /// Removes a sandbox and its checkpoints.
    pub(crate) fn remove(&self, sandbox: &str) -> Result<()> {
        self.api.ask(calls::remove_sandbox(sandbox, true))
    }
}

impl Running {
    /// Damages the sandbox from outside, where there is something to damage.
    pub(crate) fn damage(&self, damage: Damage) -> Result<()> {
        match damage {
            // The copy in the upper differs from the image's: it has a line for the sandbox's name.
            Damage::File => match fs::remove_file(self.upper.join("etc/hosts")) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e.into()),
                _ => Ok(()),
            },
            Damage::Memory => {
                let Some(pid) = find_process(|pid| is_actor_of(pid, self.init)) else {
                    return Ok(());
                };
                let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
                let heap = maps.lines().find(|l| l.ends_with("[heap]"));
                let (start, _) = heap
                    .and_then(|l| parse_range(l.split(' ').next()?))
                    .context("a process without a heap")?;
                let memory = File::options()
                    .read(true)
                    .write(true)
                    .open(format!("/proc/{pid}/mem"))?;
                let mut byte = [0];
                memory.read_exact_at(&mut byte, start)?;
                Ok(memory.write_all_at(&[!byte[0]], start)?)
            }
        }
    }
}

/// A microVM has no mounts, so this program becomes a part of its image.
fn start_with_microvms(program: &Path) -> Result<TestHost> {
    let (mut daemon, root) = (TestHost::prepare(), program.join("root"));
    run_command(
        "cp",
        &[Path::new("-a"), tidepool_cluster_tests::rootfs(), &root],
    );
    fs::rename(
        program.join("fuzz"),
        root.join(&PROGRAM_DIR[1..]).join("fuzz"),
    )?;
    daemon.add_option("--isolation", "vm");
    daemon.add_option("--vm-accelerator", "tcg");
    daemon.start();
    daemon
        .cli(["image", "import", "small", &root.display().to_string()])
        .json();
    Ok(daemon)
}

fn pid(number: u32) -> Result<Pid> {
    Pid::from_raw(number as i32).context("not a process id")
}

fn find_process(wanted: impl Fn(u32) -> bool) -> Option<u32> {
    let entries = fs::read_dir("/proc").ok()?;
    let mut pids = entries
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok());
    pids.find(|pid| wanted(*pid))
}

fn is_actor_of(pid: u32, init: u32) -> bool {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    name.starts_with("actor-") && pid_ns_inode(pid).ok() == pid_ns_inode(init).ok()
}

/// Waits for the first process of a sandbox.
fn find_init(id: &str) -> Option<u32> {
    let start = Instant::now();
    // A restored init has another command line until it runs.
    while start.elapsed() < HANG_TIMEOUT {
        let init = find_process(|pid| is_init(pid, id));
        if init.is_some() {
            return init;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    None
}

/// Returns whether this is the first process of a sandbox, and lives.
fn is_init(pid: u32, id: &str) -> bool {
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_init = command.starts_with(b"/.tidepool/init\0") && !command.ends_with(b"\0parent\0");
    // The cgroup of a sandbox is named after it.
    (is_init || (!command.is_empty() && is_qemu(&pid)))
        && fs::read_to_string(format!("/proc/{pid}/cgroup"))
            .is_ok_and(|cgroups| cgroups.contains(&format!("/{id}-")))
}
