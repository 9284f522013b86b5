//! The client of CRIU's RPC interface: starts `criu swrk` and has it dump or restore, once.
//!
//! Each packet on the worker's socket is one protobuf message of CRIU's `rpc.proto`. All calls
//! block. `dump` and `restore` use this.

use crate::command::{ERROR_TAIL_BYTES, tail};
use crate::config::RuntimeConfig;
use crate::error::{Context, Result, SandboxError};
use crate::network::netns;
use crate::processes::{describe_waits, read_lossy};
use crate::programs;
use crate::resources::record::Record;
use crate::shortcuts::Shortcut;
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The standard error of workers, in the bundle. By this file a later daemon finds them.
pub(crate) const WORKER_LOG: &str = "criu-worker.log";
/// CRIU packs memory file systems with tar, whose default format has only whole seconds.
const TAR_OPTIONS: &str = "--format=posix --pax-option=delete=atime,delete=ctime";
/// Time for a new worker to answer.
const START_TIME: Duration = Duration::from_secs(20);
/// The time between two looks at a [`Watch`].
const WATCH_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};
const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// Values of `criu_req_type`, besides those of [`Operation`].
const NOTIFY: i32 = 6;
const VERSION: i32 = 10;

/// The work of a worker, as a value of `criu_req_type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Dump = 1,
    Restore = 2,
}

/// `criu_opts`. Directories are descriptors of this process, open until the worker is done.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CriuOptions {
    #[prost(int32, required, tag = "1")]
    pub(crate) images_dir_fd: i32,
    #[prost(int32, optional, tag = "2")]
    pub(crate) pid: Option<i32>,
    #[prost(bool, optional, tag = "3")]
    pub(crate) leave_running: Option<bool>,
    #[prost(bool, optional, tag = "6")]
    pub(crate) evasive_devices: Option<bool>,
    #[prost(bool, optional, tag = "8")]
    pub(crate) file_locks: Option<bool>,
    #[prost(int32, optional, tag = "9")]
    pub(crate) log_level: Option<i32>,
    #[prost(string, optional, tag = "10")]
    pub(crate) log_file: Option<String>,
    #[prost(bool, optional, tag = "12")]
    pub(crate) notify_scripts: Option<bool>,
    #[prost(bytes = "vec", optional, tag = "13")]
    pub(crate) root: Option<Vec<u8>>,
    #[prost(int32, optional, tag = "17")]
    pub(crate) work_dir_fd: Option<i32>,
    #[prost(bool, optional, tag = "18")]
    pub(crate) link_remap: Option<bool>,
    #[prost(bool, optional, tag = "21")]
    pub(crate) force_irmap: Option<bool>,
    #[prost(message, repeated, tag = "23")]
    pub(crate) ext_mnt: Vec<ExternalMount>,
    /// The restored init becomes a child of this process.
    #[prost(bool, optional, tag = "26")]
    pub(crate) rst_sibling: Option<bool>,
    #[prost(int32, optional, tag = "34")]
    pub(crate) manage_cgroups_mode: Option<i32>,
    #[prost(uint32, optional, tag = "35")]
    pub(crate) ghost_limit: Option<u32>,
    #[prost(bytes = "vec", optional, tag = "44")]
    pub(crate) freeze_cgroup: Option<Vec<u8>>,
    #[prost(bool, optional, tag = "46")]
    pub(crate) tcp_skip_in_flight: Option<bool>,
    #[prost(bool, optional, tag = "50")]
    pub(crate) orphan_pts_master: Option<bool>,
    /// Its options override all others.
    #[prost(bytes = "vec", optional, tag = "51")]
    pub(crate) config_file: Option<Vec<u8>>,
    #[prost(bool, optional, tag = "52")]
    pub(crate) tcp_close: Option<bool>,
    #[prost(int32, optional, tag = "64")]
    pub(crate) network_lock: Option<i32>,
}

/// `ext_mount_map`. A dump maps a mount point to a name, a restore that name to the host's path.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ExternalMount {
    #[prost(bytes = "vec", required, tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", required, tag = "2")]
    pub(crate) value: Vec<u8>,
}

/// `criu_notify`: CRIU has reached a stage, such as `post-dump`, and waits.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Notification {
    #[prost(string, optional, tag = "1")]
    script: Option<String>,
    /// The restored init, at `setup-namespaces` and `post-restore`.
    #[prost(int32, optional, tag = "2")]
    pid: Option<i32>,
}

/// `criu_req`.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(int32, required, tag = "1")]
    kind: i32,
    #[prost(message, optional, tag = "2")]
    options: Option<CriuOptions>,
    #[prost(bool, optional, tag = "3")]
    notify_success: Option<bool>,
    #[prost(bool, optional, tag = "4")]
    keep_open: Option<bool>,
}

/// `criu_resp`.
#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(int32, required, tag = "1")]
    kind: i32,
    #[prost(bool, required, tag = "2")]
    success: bool,
    #[prost(message, optional, tag = "4")]
    restored: Option<Restored>,
    #[prost(message, optional, tag = "5")]
    notification: Option<Notification>,
    #[prost(bytes = "vec", optional, tag = "9")]
    error: Option<Vec<u8>>,
}

/// `criu_restore_resp`.
#[derive(Clone, PartialEq, Message)]
struct Restored {
    #[prost(int32, required, tag = "1")]
    pid: i32,
}

impl CriuOptions {
    /// Returns the options of all dumps and restores.
    /// - `tcp_close`: CRIU restores connections as closed, and `tcp` rebuilds the inner ones. So
    ///   nothing needs a `network_lock`. The running sandbox keeps all of them.
    /// - `tcp_skip_in_flight`: ignores unaccepted connections; `tcp` saves inner ones.
    /// - `file_locks`: without it, every process that uses a database fails the dump.
    /// - `link_remap`, `ghost_limit`: dump open files that have lost their name.
    /// - `force_irmap`: finds watched files again by name.
    /// - `manage_cgroups_mode`: without cgroups, hosts with version 1 and 2 share dumps.
    pub(crate) fn new(images: &File, work: &File, log_file: &str) -> Self {
        const IGNORE_CGROUPS: i32 = 0;
        const SKIP_LOCK: i32 = 3;
        // Each line of the log is a system call while the sandbox is frozen.
        let (warnings, everything) = (2, 4);
        let is_traced = tracing::enabled!(tracing::Level::TRACE);
        Self {
            images_dir_fd: images.as_raw_fd(),
            work_dir_fd: Some(work.as_raw_fd()),
            log_file: Some(log_file.to_owned()),
            log_level: Some(if is_traced { everything } else { warnings }),
            notify_scripts: Some(true),
            tcp_close: Some(true),
            tcp_skip_in_flight: Some(true),
            file_locks: Some(true),
            link_remap: Some(true),
            ghost_limit: Some(1 << 30),
            force_irmap: Some(true),
            orphan_pts_master: Some(true),
            network_lock: Some(SKIP_LOCK),
            manage_cgroups_mode: Some(IGNORE_CGROUPS),
            ..Self::default()
        }
    }
}

/// Encodes a path for [`CriuOptions`].
pub(crate) fn encode_path(path: &Path) -> Vec<u8> {
    path.as_os_str().as_encoded_bytes().to_vec()
}

/// A file or directory that is mounted over another, for CRIU alone.
#[derive(Debug, Clone)]
pub(crate) struct Cover {
    pub(crate) source: PathBuf,
    pub(crate) target: PathBuf,
}

/// The purpose of a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WorkerKind<'a> {
    /// With these covers.
    Dump(&'a [Cover]),
    Restore,
}

/// The conditions under which a working CRIU is killed.
pub(crate) struct Watch<'a> {
    pub(crate) time_limit: Duration,
    /// Asked while CRIU is silent. True if the sandbox's processes are dead.
    pub(crate) is_hopeless: &'a dyn Fn() -> bool,
}

/// CRIU's switch `FI_DONT_USE_PAGEMAP_SCAN`.
const WITHOUT_PAGEMAP_SCAN: (&str, &str) = ("CRIU_FAULT", "135");
/// CRIU's switch `FI_NO_BREAKPOINTS`. If a virtual CPU misses a hardware breakpoint, the process
/// runs on, and CRIU waits for ever. CRIU takes only one switch, so a dump with
/// `WITHOUT_PAGEMAP_SCAN` still uses breakpoints.
const WITHOUT_BREAKPOINTS: (&str, &str) = ("CRIU_FAULT", "130");

/// Starts workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Criu {
    program: PathBuf,
    plugin_dir: PathBuf,
    /// CRIU finds pages as on Linux 6.1, since an option has switched write tracking off.
    reads_pagemap: bool,
}

impl Criu {
    /// Call it before the trials of the shortcuts.
    pub(crate) fn new(config: &RuntimeConfig) -> Self {
        Self {
            program: config.criu.clone(),
            plugin_dir: programs::criu_plugin_dir(&config.state_dir),
            reads_pagemap: config.shortcuts.is_off(Shortcut::WriteTracking),
        }
    }

    /// Starts a worker in a sandbox's network namespace, and waits until it is ready.
    pub(crate) fn start_worker(
        &self,
        record: &Record,
        bundle: &Path,
        kind: WorkerKind<'_>,
    ) -> Result<CriuWorker> {
        let mut command = self.build_command(kind);
        command.env(programs::ROOT_ID_VARIABLE, record.ids.root_id().to_string());
        // A child inherits the namespaces of its thread. `pre_exec` would fork the whole daemon.
        let worker = netns::run_inside(&record.netns, || {
            if let WorkerKind::Dump(covers) = kind {
                mount_covers(covers).context(|| "cannot prepare mounts for CRIU".into())?;
            }
            CriuWorker::spawn(command, bundle.join(WORKER_LOG))
        })?;
        if matches!(kind, WorkerKind::Restore) {
            raise_hard_limits(worker.pid());
        }
        Ok(worker)
    }

    /// Tries a worker, with its log in `dir`. Returns whether it has preloaded the plugin.
    pub(crate) fn try_worker(&self, dir: &Path) -> Result<bool> {
        let command = self.build_command(WorkerKind::Dump(&[]));
        Ok(CriuWorker::spawn(command, dir.join(WORKER_LOG))?.has_plugin())
    }

    fn build_command(&self, kind: WorkerKind<'_>) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["swrk", "0"]).stdout(Stdio::null());
        command.env(programs::PLUGIN_DIR_VARIABLE, &self.plugin_dir);
        let plugin = self.plugin_dir.join(programs::CRIU_PLUGIN_NAME);
        command.env("LD_PRELOAD", plugin);
        command.envs([WITHOUT_BREAKPOINTS]);
        if matches!(kind, WorkerKind::Dump(_)) {
            command.env("TAR_OPTIONS", TAR_OPTIONS);
            command.envs(self.reads_pagemap.then_some(WITHOUT_PAGEMAP_SCAN));
        }
        // Signals to the daemon's group must not end CRIU while its code is in a sandbox.
        command.process_group(0);
        command
    }
}

/// A CRIU that waits for its one request. Dropping it kills it, and its helpers.
#[derive(Debug)]
pub(crate) struct CriuWorker {
    process: Child,
    socket: OwnedFd,
    log: PathBuf,
    /// CRIU has sent its last response, and is ending by itself.
    is_done: bool,
}

impl CriuWorker {
    fn spawn(mut command: Command, log: PathBuf) -> Result<Self> {
        let program = command.get_program().to_owned();
        let cannot_start = || format!("cannot run {program:?}");
        let (family, kind) = (AddressFamily::UNIX, SocketType::SEQPACKET);
        let pair = rustix::net::socketpair(family, kind, SocketFlags::CLOEXEC, None);
        let (socket, theirs) = pair.context(cannot_start)?;
        let stderr = File::create(&log).context(cannot_start)?;
        let process = command.stdin(theirs).stderr(stderr).spawn();
        // The command holds the worker's end of the socket, which would hide the worker's death.
        drop(command);
        let this = Self {
            process: process.context(cannot_start)?,
            socket,
            log,
            is_done: false,
        };
        let watch = Watch {
            time_limit: START_TIME,
            is_hopeless: &|| false,
        };
        this.send(&Request {
            kind: VERSION,
            keep_open: Some(true),
            ..Request::default()
        })?;
        this.receive(&watch, Instant::now())?;
        Ok(this)
    }

    pub(crate) fn pid(&self) -> i32 {
        self.process.id() as i32
    }

    /// Returns whether a waiting worker has preloaded the plugin.
    pub(crate) fn has_plugin(&self) -> bool {
        let maps = read_lossy(format!("/proc/{}/maps", self.pid()));
        maps.is_some_and(|maps| maps.contains(programs::CRIU_PLUGIN_NAME))
    }

    /// Dumps or restores, and calls `notify` at each stage. Returns the pid of a restored init.
    ///
    /// # Errors
    /// The first error of `notify`. [`SandboxError::Command`] if CRIU fails; its log has more.
    pub(crate) fn run(
        &mut self,
        operation: Operation,
        options: CriuOptions,
        watch: Watch<'_>,
        notify: &mut dyn FnMut(&Notification) -> Result<()>,
    ) -> Result<Option<i32>> {
        let (mut since, mut notified) = (Instant::now(), Ok(()));
        self.send(&Request {
            kind: operation as i32,
            options: Some(options),
            ..Request::default()
        })?;
        loop {
            let response = self.receive(&watch, since)?;
            if response.kind != NOTIFY {
                self.is_done = true;
                notified?;
                if !response.success {
                    return Err(self.describe_failure(response.error()));
                }
                return Ok(response.restored.map(|restored| restored.pid));
            }
            let notified_at = Instant::now();
            let result = notify(&response.notification.unwrap_or_default());
            // The host's own work, such as a wait for the store, is not CRIU's time.
            since += notified_at.elapsed();
            // CRIU ignores a failure at `pre-resume`, and would let the processes run.
            if operation == Operation::Restore && result.is_err() {
                self.kill();
                return result.map(|()| None);
            }
            self.send(&Request {
                kind: NOTIFY,
                notify_success: Some(result.is_ok()),
                ..Request::default()
            })?;
            notified = notified.and(result);
        }
    }

    fn send(&self, request: &Request) -> Result<()> {
        let bytes = request.encode_to_vec();
        match rustix::net::send(&self.socket, &bytes, SendFlags::NOSIGNAL) {
            Err(Errno::PIPE | Errno::CONNRESET) => Err(self.describe_failure(b"")),
            sent => sent.map(drop).context(|| "cannot write to CRIU".into()),
        }
    }

    fn receive(&self, watch: &Watch<'_>, since: Instant) -> Result<Response> {
        let cannot_read = || "cannot read CRIU's response".to_owned();
        loop {
            let mut socket = [PollFd::new(&self.socket, PollFlags::IN)];
            match poll(&mut socket, Some(&WATCH_INTERVAL)) {
                Ok(0) | Err(Errno::INTR) => {}
                Ok(_) => break,
                Err(e) => return Err(e).context(cannot_read),
            }
            if (watch.is_hopeless)() {
                self.kill();
                return Err(SandboxError::Dump {
                    reason: "its processes were killed meanwhile".into(),
                    log: String::new(),
                });
            }
            if since.elapsed() > watch.time_limit {
                tracing::warn!(waits = ?describe_waits(self.pid()), "CRIU hangs");
                self.kill();
                return Err(SandboxError::TimedOut {
                    what: "CRIU".into(),
                    after: watch.time_limit,
                });
            }
        }
        let mut buffer = [0; MAX_RESPONSE_BYTES];
        match rustix::net::recv(&self.socket, &mut buffer, RecvFlags::empty()) {
            Ok((0, _)) | Err(Errno::CONNRESET) => Err(self.describe_failure(b"")),
            Ok((len, _)) => Response::decode(&buffer[..len]).context(cannot_read),
            Err(e) => Err(e).context(cannot_read),
        }
    }

    /// `error` is the text in CRIU's response; empty if it has sent none.
    fn describe_failure(&self, error: &[u8]) -> SandboxError {
        let mut text = fs::read(&self.log).unwrap_or_default();
        text.extend(error);
        let status = if self.is_done { "error" } else { "no response" };
        SandboxError::Command {
            what: "CRIU".into(),
            status: status.into(),
            stderr: tail(&text, ERROR_TAIL_BYTES),
        }
    }

    fn kill(&self) {
        // The worker is an unreaped child, so its pid is not reused.
        if let Some(group) = Pid::from_raw(self.pid()) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Drop for CriuWorker {
    fn drop(&mut self) {
        if self.is_done {
            let _ = self.process.kill();
        } else {
            self.kill();
        }
        let _ = self.process.wait();
    }
}

/// Gives the calling thread a mount namespace of its own with these covers, if there are any.
fn mount_covers(covers: &[Cover]) -> io::Result<()> {
    if covers.is_empty() {
        return Ok(());
    }
    // SAFETY: unsharing is dangerous only for file tables, which this call does not touch.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", flags)?;
    for cover in covers {
        mount_bind(&cover.source, &cover.target)?;
    }
    Ok(())
}

/// Makes each hard limit of a process unlimited, where the kernel allows it. Restored processes
/// lower the limits to their own.
fn raise_hard_limits(pid: i32) {
    for resource in libc::RLIMIT_CPU..=libc::RLIMIT_RTTIME {
        // SAFETY: the structure outlives both calls.
        unsafe {
            let mut limit: libc::rlimit = std::mem::zeroed();
            if libc::prlimit(pid, resource, std::ptr::null(), &mut limit) == 0 {
                limit.rlim_max = libc::RLIM_INFINITY;
                libc::prlimit(pid, resource, &limit, std::ptr::null_mut());
            }
        }
    }
}
