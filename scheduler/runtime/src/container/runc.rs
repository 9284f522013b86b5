//! Runs the commands of the OCI runtime, runc, for `Containers` and `checkpoint`.
//!
//! A container's bundle is its directory on this host. It also holds the logs of these commands.

use super::descriptor_limit;
use crate::command::{ERROR_TAIL_BYTES, Output, run, tail, wait};
use crate::config::{RuntimeConfig, SandboxName};
use crate::error::{Context, Result, SandboxError, blocking};
use crate::mount_table::remove_tree;
use crate::network::netns;
use crate::processes::has_ended;
use crate::resources::Resources;
use crate::resources::record::Record;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use std::fs;
use std::io::{self, PipeReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// Time limit of every command.
const TIME_LIMIT: Duration = Duration::from_secs(60);

const CREATED_INIT_FILE: &str = "init.pid";
const FOREIGN_INIT_FILE: &str = "restored-init.pid";

/// Runs the OCI runtime. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Runc {
    program: PathBuf,
    /// The directory in which the OCI runtime keeps its own state.
    root: PathBuf,
}

/// A container as the OCI runtime reports it.
pub(crate) struct ContainerState {
    pub(crate) status: String,
    pub(crate) init_pid: i32,
}

impl Runc {
    /// Makes the directory for the OCI runtime's own state.
    pub(crate) fn open(config: &RuntimeConfig) -> Result<Self> {
        let (program, root) = (config.runc.clone(), config.run_dir.join("runc"));
        fs::create_dir_all(&root).context(|| format!("cannot create {}", root.display()))?;
        Ok(Self { program, root })
    }

    /// Creates a container. Its init reads `setup` from standard input and waits for
    /// [`Self::start`]. Returns the pid of init.
    pub(crate) async fn create(
        &self,
        record: &Record,
        bundle: &Path,
        setup: PipeReader,
    ) -> Result<i32> {
        let (log, pid_file) = (bundle.join("create.log"), bundle.join(CREATED_INIT_FILE));
        let mut command = self.with_open_file_limit(&log);
        command.arg("create").arg("--bundle").arg(bundle);
        command.arg("--pid-file").arg(&pid_file);
        command.arg(record.name.as_str());
        command.stdin(setup);
        let child = netns::spawn_inside(&record.netns, "runc create", command).await?;
        let output = wait("runc create", child, TIME_LIMIT).await?;
        require_success("runc create", &output, &log)?;
        read_pid(&pid_file)
    }

    /// Returns the pid that [`Self::create`] returned. Its process may have ended.
    pub(crate) fn read_created_init(&self, bundle: &Path) -> Result<i32> {
        read_pid(&bundle.join(CREATED_INIT_FILE))
    }

    /// Lets the init of a created container run.
    pub(crate) async fn start(&self, name: &SandboxName, bundle: &Path, init: i32) -> Result<()> {
        let fifo = self.start_fifo(name);
        // `runc start` would only read this fifo, after the 10 ms of its own start.
        if fifo.exists() {
            let read = move || release_init(&fifo, init).context(|| "cannot start init".into());
            return blocking(read).await;
        }
        let log = bundle.join("start.log");
        let mut command = self.command(Some(&log));
        command.arg("start").arg(name.as_str());
        run_logged("runc start", &mut command, &log, TIME_LIMIT).await
    }

    /// Returns whether a container is created, and waits for [`Self::start`].
    pub(crate) fn awaits_start(&self, name: &SandboxName) -> bool {
        self.start_fifo(name).exists()
    }

    fn start_fifo(&self, name: &SandboxName) -> PathBuf {
        self.root.join(name.as_str()).join("exec.fifo")
    }

    /// Notes the init of a container that the OCI runtime has not created and does not know.
    pub(crate) fn note_foreign_init(&self, bundle: &Path, pid: i32) -> Result<()> {
        let file = bundle.join(FOREIGN_INIT_FILE);
        fs::write(&file, pid.to_string()).context(|| format!("cannot write {}", file.display()))
    }

    /// Returns the pid that [`Self::note_foreign_init`] noted. Its process may have ended.
    fn read_foreign_init(&self, bundle: &Path) -> Option<i32> {
        read_pid(&bundle.join(FOREIGN_INIT_FILE)).ok()
    }

    /// Returns nothing for a container that has no running init, whoever has created it.
    pub(crate) async fn find_container(
        &self,
        resources: &Resources,
        record: &Record,
    ) -> Result<Option<ContainerState>> {
        let Some(init_pid) = self.read_foreign_init(&resources.records.dir(&record.name)) else {
            return self.query_state(&record.name).await;
        };
        // Another process may have its pid by now, but not in this cgroup.
        let pids = resources.cgroups.list_processes(&record.cgroup);
        let runs = pids.is_ok_and(|pids| pids.contains(&init_pid)) && !has_ended(init_pid);
        let status = "running".into();
        Ok(runs.then_some(ContainerState { status, init_pid }))
    }

    /// Returns nothing for a container that is unknown or has no running init.
    async fn query_state(&self, name: &SandboxName) -> Result<Option<ContainerState>> {
        let mut command = self.command(None);
        command.arg("state").arg(name.as_str());
        command.stdout(Stdio::piped());
        let output = run("runc state", &mut command, TIME_LIMIT).await?;
        if !output.status.success() {
            return Ok(None);
        }
        let json: serde_json::Value = serde_json::from_slice(&output.stdout)
            .context(|| "cannot read the output of runc state".into())?;
        let pid = json["pid"].as_i64().and_then(|p| i32::try_from(p).ok());
        Ok(pid.filter(|p| *p > 0).map(|init_pid| ContainerState {
            status: json["status"].as_str().unwrap_or_default().to_owned(),
            init_pid,
        }))
    }

    /// Makes the OCI runtime forget a container whose processes are gone.
    ///
    /// `runc delete --force` would sleep for 100 ms, and the caller removes the cgroups itself.
    pub(crate) fn forget(&self, name: &SandboxName) -> Result<()> {
        remove_tree(&self.root.join(name.as_str()))
    }

    /// Returns a command with the limit of open files that its container inherits.
    ///
    /// The OCI runtime could set it only with CAP_SYS_RESOURCE, which some machines withhold.
    fn with_open_file_limit(&self, log: &PathBuf) -> Command {
        let limit = descriptor_limit::choose_limit();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!(r#"ulimit -n {limit} && exec "$0" "$@""#)]);
        shell.arg(&self.program);
        self.complete_command(shell, Some(log))
    }

    fn command(&self, log: Option<&PathBuf>) -> Command {
        self.complete_command(Command::new(&self.program), log)
    }

    fn complete_command(&self, mut command: Command, log: Option<&PathBuf>) -> Command {
        command.arg("--root").arg(&self.root);
        if let Some(log) = log {
            command.arg("--log").arg(log);
        }
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    }
}

/// Reads the fifo at which a created container waits, until it has run its init. Then removes the
/// fifo, by which the OCI runtime tells a created container from a running one.
fn release_init(path: &Path, init_pid: i32) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let fifo = rustix::fs::open(path, flags, Mode::empty())?;
    let until = Instant::now() + TIME_LIMIT;
    let interval = Timespec {
        tv_sec: 0,
        tv_nsec: 100_000_000,
    };
    loop {
        // Without events to wait for, this reports only that a writer has come and gone.
        match poll(
            &mut [PollFd::new(&fifo, PollFlags::empty())],
            Some(&interval),
        ) {
            Ok(0) | Err(rustix::io::Errno::INTR) => {}
            Ok(_) => return fs::remove_file(path),
            Err(e) => return Err(e.into()),
        }
        if has_ended(init_pid) {
            return Err(io::Error::other("its process has ended"));
        }
        if Instant::now() > until {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// Runs a command; an error carries the end of its log.
async fn run_logged(what: &str, command: &mut Command, log: &Path, limit: Duration) -> Result<()> {
    require_success(what, &run(what, command, limit).await?, log)
}

fn require_success(what: &str, output: &Output, log: &Path) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    Err(SandboxError::Command {
        what: what.to_owned(),
        status: output.status.to_string(),
        stderr: tail(&fs::read(log).unwrap_or_default(), ERROR_TAIL_BYTES),
    })
}

fn read_pid(file: &Path) -> Result<i32> {
    let cannot_read = || format!("cannot read the pid of init in {}", file.display());
    let text = fs::read_to_string(file).context(cannot_read)?;
    let pid = text.trim().parse();
    pid.map_err(std::io::Error::other).context(cannot_read)
}
