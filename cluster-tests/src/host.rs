//! A host daemon in a process of its own, driven through the command line. Most end-to-end tests,
//! benches and fuzzers start one.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::health::Condition;
use tidepool_testing::has_happened_within;

use crate::api::{Api, calls};
use crate::cleanup::try_quick_cleanup;
use crate::kernel::{WITHOUT_SHORTCUT, list_absent_shortcuts};
use crate::network::spawn_in;
use crate::output::{CommandOutput, describe_exec, exit_code_of, id_of, verdict_of};
use crate::prepared::PreparedStates;
use crate::release::Release;
use crate::{mount_disk, program, rootfs, run_command, wait_until};

pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the processes of a killed sandbox usually need to end.
const DYING_TIME: Duration = Duration::from_millis(200);

/// A script whose processes together need more than 128 MiB. Each is small, so after
/// [`TestHost::expose_init`] the kernel kills init first.
pub const EXHAUST_MEMORY: &str = r#"
    for i in 1 2 3 4; do
        python3 -c 'import time; x = b"x" * (60 << 20); time.sleep(1000)' &
    done
    wait"#;

/// A daemon with its own state directory.
pub struct TestHost {
    dir: PathBuf,
    /// Removes the directory, unless that belongs to a lender.
    _own_dir: Option<tempfile::TempDir>,
    daemon: Option<Child>,
    /// Replaces the installed CRIU.
    pub criu: Option<PathBuf>,
    /// Further options of the daemon.
    options: Vec<OsString>,
    /// Further variables of the daemon, for its next start.
    pub env: Vec<(String, String)>,
    /// The release of the daemon at its next start. `None` for this checkout.
    pub daemon_release: Option<Release>,
    /// The release of the command line.
    pub client_release: Option<Release>,
    /// The daemon's network namespace, if it is not that of the test.
    netns: Option<File>,
    /// The state directory is a separate file system.
    has_disk: bool,
    /// Whether `drop` ends the daemon and removes its sandboxes. A `Fleet` does that itself.
    pub(crate) needs_cleaning: bool,
}

impl TestHost {
    /// Starts a daemon that has the small root file system as image `small`.
    pub fn new() -> Self {
        Self::with_options([])
    }

    /// Starts a daemon without images.
    pub fn empty() -> Self {
        let mut host = Self::prepare();
        host.start();
        host
    }

    /// Like [`TestHost::new`], with another CRIU.
    pub fn with_criu(criu: &Path) -> Self {
        let mut host = Self::prepare();
        host.criu = Some(criu.to_owned());
        host.start_with_image();
        host
    }

    /// Like [`TestHost::new`], with further options of the daemon.
    pub fn with_options(options: impl IntoIterator<Item = OsString>) -> Self {
        let mut host = Self::prepare();
        host.options = options.into_iter().collect();
        host.start_with_image();
        host
    }

    fn start_with_image(&mut self) {
        let states = PreparedStates::open("host", &self.options, |states| {
            let mut host = Self::empty();
            host.import_small();
            host.stop_for_good();
            states.save(0, &host);
        });
        let is_copied = states.inspect(|states| states.copy_to(0, self)).is_some();
        self.start();
        if !is_copied {
            self.import_small();
        }
    }

    /// Like [`TestHost::new`], with the daemon and the command line of a release.
    pub fn of_release(release: &Release) -> Self {
        let mut host = Self::prepare();
        host.use_release(Some(release));
        host.start();
        host.import_small();
        host
    }

    /// Chooses the programs of a release, or with `None` those of this checkout.
    pub fn use_release(&mut self, release: Option<&Release>) {
        (self.daemon_release, self.client_release) = (release.cloned(), release.cloned());
    }

    /// Prepares a host in a network namespace. Its daemon does not run yet.
    pub fn in_network(netns: File, options: Vec<OsString>) -> Self {
        let mut host = Self::prepare();
        (host.netns, host.options) = (Some(netns), options);
        host
    }

    /// Like [`TestHost::new`], with the state on a separate ext4 of `mib` MiB.
    pub fn with_disk(mib: u64) -> Self {
        let mut host = Self::prepare();
        host.use_own_disk(mib);
        host.start();
        host.import_small();
        host
    }

    /// Puts the state of a host that has not started yet on a separate ext4 of `mib` MiB.
    pub fn use_own_disk(&mut self, mib: u64) {
        mount_disk(&self.dir.join("disk.img"), mib, &self.state());
        self.has_disk = true;
    }

    fn unmount_disk(&self) {
        if self.has_disk {
            // The loop devices of sandboxes and images let go of their files a little later.
            let _ = Command::new("umount").arg("-l").arg(self.state()).status();
        }
    }

    /// Starts another host with the options and the domain key of this one.
    pub fn start_second(&self) -> Self {
        let mut host = Self::prepare();
        host.options.clone_from(&self.options);
        std::fs::create_dir(host.state()).expect("a directory for the state");
        let [from, to] = [self, &host].map(|host| host.state().join("domain.key"));
        std::fs::copy(from, to).expect("the key can be copied");
        host.start();
        host
    }

    /// Prepares a host whose daemon does not run yet.
    pub fn prepare() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("tp-host-")
            .tempdir_in("/var/tmp")
            .expect("a directory for the state");
        Self::in_dir(dir.path().to_owned(), Some(dir))
    }

    /// Opens the host of a lender, which runs the daemon and cleans up.
    pub(crate) fn of_lender(dir: PathBuf) -> Self {
        Self::in_dir(dir, None)
    }

    fn in_dir(dir: PathBuf, own_dir: Option<tempfile::TempDir>) -> Self {
        Self {
            dir,
            needs_cleaning: own_dir.is_some(),
            _own_dir: own_dir,
            daemon: None,
            criu: None,
            options: Vec::new(),
            env: Vec::new(),
            daemon_release: None,
            client_release: None,
            netns: None,
            has_disk: false,
        }
    }

    /// Imports the small root file system as image `small`.
    pub fn import_small(&self) {
        let args = ["image", "import", "small"].map(OsStr::new);
        self.cli(args.into_iter().chain([rootfs().as_os_str()]))
            .json();
    }

    /// Adds an option of the daemon, for its next start.
    pub fn add_option(&mut self, name: &str, value: impl Into<OsString>) {
        self.options.extend([name.into(), value.into()]);
    }

    /// As [`Self::add_option`], for an option without a value.
    pub fn add_flag(&mut self, name: &str) {
        self.options.push(name.into());
    }

    /// Removes all further options of the daemon, for its next start.
    pub fn clear_options(&mut self) {
        self.options.clear();
    }

    /// Returns the directory with the state, the socket and the log.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the state directory of the daemon.
    pub fn state(&self) -> PathBuf {
        self.dir.join("state")
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("host.sock")
    }

    /// Returns a client of the daemon's socket, whose results are typed.
    pub fn api(&self) -> Api {
        Api::new(self.socket()).expect("a runtime for the client")
    }

    /// Waits until the host lists a condition of this kind, and returns it.
    pub fn wait_for_condition(&self, kind: &str) -> Condition {
        let mut found = None;
        wait_until(&format!("the condition {kind} is listed"), || {
            found = self.find_condition(kind);
            found.is_some()
        });
        found.expect("the wait ends only with one")
    }

    /// Waits until the host lists no condition of this kind.
    pub fn wait_for_end_of_condition(&self, kind: &str) {
        wait_until(&format!("the condition {kind} ends"), || {
            self.find_condition(kind).is_none()
        });
    }

    /// Returns the first listed condition of this kind.
    pub fn find_condition(&self, kind: &str) -> Option<Condition> {
        let health = self.api().ask(calls::read_health());
        let conditions = health.expect("a running daemon answers").conditions;
        conditions.into_iter().find(|found| found.kind == kind)
    }

    /// Reads the log of all daemons so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Starts the daemon and waits until it answers.
    pub fn start(&mut self) {
        assert!(self.daemon.is_none(), "the daemon is already running");
        self.spawn();
        // Linux 6.18 verifies the probes of release 0.2 for about a minute.
        let patience = if self.daemon_release.is_some() { 5 } else { 1 };
        let answers = has_happened_within(patience * START_TIMEOUT, || {
            let daemon = self.daemon.as_mut().expect("just started");
            if let Some(status) = daemon.try_wait().expect("its status can be asked") {
                panic!("the daemon ended with {status}:\n{}", self.log());
            }
            self.is_ready()
        });
        assert!(answers, "the daemon does not answer:\n{}", self.log());
    }

    pub(crate) fn is_listening(&self) -> bool {
        UnixStream::connect(self.socket()).is_ok()
    }

    pub(crate) fn is_ready(&self) -> bool {
        // A run of the command line costs far more than a refused connection.
        self.is_listening() && self.cli(["status"]).code == 0
    }

    /// Starts the daemon, which must refuse to run. Returns its log.
    pub fn start_refused(&mut self) -> String {
        let before = self.log().len();
        self.spawn();
        let mut status = None;
        wait_until("the daemon refuses to run", || {
            let daemon = self.daemon.as_mut().expect("just started");
            status = daemon.try_wait().expect("it can be waited for");
            status.is_some()
        });
        self.daemon = None;
        let log = self.log().split_off(before);
        assert!(status.is_some_and(|status| !status.success()), "{log}");
        log
    }

    /// Starts the daemon without waiting for it.
    pub fn spawn(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("log"))
            .expect("a log file");
        let mut command = prepare_program(self.daemon_release.as_ref(), "tidepool-host");
        command
            .arg("--state-dir")
            .arg(self.state())
            .arg("--socket")
            .arg(self.socket());
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        // No test reaches a registry, unless it names its own.
        command.env("TIDEPOOL_REGISTRIES", "none");
        // Other tests keep each sandbox from its CPUs, and delay it. Options override these.
        command.env("TIDEPOOL_MASK_CPU_WAIT", "100");
        command.env("TIDEPOOL_MASK_LOST_TIME", "0s");
        command.args(&self.options).envs(self.env.clone());
        // A test's own option would replace the run's variable.
        if self.daemon_release.is_none() {
            command.env_remove(WITHOUT_SHORTCUT);
            for name in list_absent_shortcuts() {
                command.args(["--without-shortcut", &name]);
            }
        }
        if let Some(criu) = &self.criu {
            command.arg("--criu").arg(criu);
        }
        let daemon = match &self.netns {
            Some(netns) => spawn_in(netns, &mut command),
            None => command.spawn(),
        };
        self.daemon = Some(daemon.expect("the daemon starts"));
    }

    pub fn daemon_pid(&self) -> u32 {
        self.daemon.as_ref().expect("the daemon runs").id()
    }

    /// Starts the daemon again if it has ended by itself, as its service would.
    pub fn respawn_if_ended(&mut self) {
        let daemon = self.daemon.as_mut().expect("the daemon was started");
        if daemon.try_wait().expect("a child").is_some() {
            self.spawn();
        }
    }

    /// Kills the daemon. Its sandboxes keep running; in a cluster, until their lease ends.
    pub fn kill(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            daemon.kill().expect("it can be killed");
            daemon.wait().expect("it ends");
        }
    }

    /// Ends the daemon with SIGTERM.
    pub fn stop(&mut self) {
        self.end_by_signal("-TERM");
    }

    /// Ends the daemon, and spares the cleanup. No sandbox may be running.
    pub fn stop_for_good(&mut self) {
        self.stop();
        self.needs_cleaning = false;
    }

    /// Tells the daemon that the machine shuts down, and waits for its end.
    pub fn shut_down(&mut self) {
        self.end_by_signal("-PWR");
    }

    fn end_by_signal(&mut self, signal: &str) {
        if let Some(mut daemon) = self.daemon.take() {
            let pid = daemon.id().to_string();
            let sent = Command::new("kill").args([signal, &pid]).status();
            sent.expect("kill runs");
            daemon.wait().expect("it ends");
        }
    }

    /// Runs the command line with `--json`.
    pub fn cli<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> CommandOutput {
        self.command(args)
            .output()
            .expect("the command line runs")
            .into()
    }

    /// Runs the command line as the holder of a team's token.
    pub fn cli_with_token(&self, token: &str, args: &[&str]) -> CommandOutput {
        let output = self.command(args).env("TIDEPOOL_TOKEN", token).output();
        output.expect("the command line runs").into()
    }

    /// Prepares a run of the command line with `--json`.
    pub fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        self.command_of(self.client_release.as_ref(), args)
    }

    /// Like [`Self::command`], with the command line of a release, or with `None` of this checkout.
    pub fn command_of<S: AsRef<OsStr>>(
        &self,
        release: Option<&Release>,
        args: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command = prepare_program(release, "tidepool");
        command
            // It would override the socket, and send the command to a real cluster.
            .env_remove("TIDEPOOL_HOSTS")
            // Without a cache, the command knows only the hosts that a test names.
            .env("XDG_CACHE_HOME", "/dev/null")
            .arg("--socket")
            .arg(self.socket())
            .arg("--json")
            .args(args)
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell script in a sandbox as one turn, and returns the document of its result. The
    /// script must end with exit code 0.
    #[track_caller]
    pub fn exec(&self, sandbox: &str, script: &str) -> Value {
        let result = self.try_exec(sandbox, script);
        assert!(
            exit_code_of(&result) == Some(0),
            "the script failed in {sandbox}: {script}\n{}",
            describe_exec(&result)
        );
        result
    }

    /// Like [`TestHost::exec`], for a script that may fail or be killed. If the daemon refuses the
    /// script, the document has only the field `error`.
    #[track_caller]
    pub fn try_exec(&self, sandbox: &str, script: &str) -> Value {
        let output = self.cli(["exec", sandbox, "--", "sh", "-c", script]);
        serde_json::from_str(&output.stdout)
            .unwrap_or_else(|e| panic!("{e}: {output:?}\n{}", self.log()))
    }

    /// Creates a sandbox of the small image.
    pub fn create(&self, name: &str) -> Value {
        self.cli(["sandbox", "create", name, "--image", "small"])
            .json()
    }

    /// Kills every process of a sandbox, as the death of the host would.
    pub fn kill_sandbox(&self, id: &str) {
        let mut pids = self.processes(id);
        // Init first, or it would report the end of a command.
        pids.sort_by_cached_key(|pid| !is_init(pid));
        for pid in pids {
            let _ = Command::new("kill")
                .arg("-9")
                .arg(pid.to_string())
                .stderr(Stdio::null())
                .status();
        }
        std::thread::sleep(DYING_TIME);
    }

    /// Waits until the daemon has noticed the death of a sandbox, and so would restore it.
    pub fn wait_until_dead(&self, name: &str) {
        let api = self.api();
        wait_until("the sandbox is dead", || {
            // The typed client need not understand the daemon of an old release.
            if self.client_release.is_some() {
                return self.cli(["sandbox", "show", name]).json()["state"] == "dead";
            }
            let shown = api.ask(calls::show_sandbox(name));
            shown.expect("the sandbox exists").state == SandboxState::Dead
        });
    }

    /// Returns the pids, as the host sees them, of a sandbox's living processes, including init.
    pub fn processes(&self, id: &str) -> Vec<u32> {
        let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // The cgroup of a sandbox is named after it, and lies in that of its host.
        // The cgroups of a group's services have a dot after the id.
        let names = ['-', '.'].map(|next| format!("/{}/{id}{next}", self.cgroup_name()));
        let is_inside = |pid: &u32| {
            let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"));
            // A zombie has no `exe` link.
            let is_alive = std::fs::read_link(format!("/proc/{pid}/exe")).is_ok();
            is_alive && cgroups.is_ok_and(|c| names.iter().any(|name| c.contains(name)))
        };
        pids.filter(is_inside).collect()
    }

    /// Returns the pid of a sandbox's page server (`tidepool-pages`) or of the server's guard
    /// (`tidepool-pguard`), if that process lives.
    pub fn find_page_server(&self, id: &str, process_name: &str) -> Option<u32> {
        let state = std::fs::canonicalize(self.state()).expect("a state directory");
        let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find(|pid: &u32| {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            // It works in the bundle of its sandbox.
            let dir = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
            name.trim() == process_name
                && dir.starts_with(&state)
                && dir.to_string_lossy().contains(id)
        })
    }

    fn find_init(&self, id: &str) -> u32 {
        self.processes(id)
            .into_iter()
            .find(is_init)
            .expect("init runs")
    }

    /// Creates a file in a sandbox from outside, without a turn.
    pub fn touch_inside(&self, id: &str, path: &str) {
        let init = self.find_init(id).to_string();
        // Enter the user namespace too: only users in the sandbox's id range can own its files.
        let enter = ["--user", "--mount", "--root", "--target", &init];
        run_command("nsenter", &[&enter[..], &["touch", path]].concat());
    }

    /// Makes a sandbox's init the first process that the kernel kills during [`EXHAUST_MEMORY`].
    pub fn expose_init(&self, id: &str) {
        let init = self.find_init(id);
        std::fs::write(format!("/proc/{init}/oom_score_adj"), "1000").expect("written");
    }

    /// Returns the name of the cgroup above all its sandboxes.
    pub fn cgroup_name(&self) -> String {
        format!("tidepool-{}", &self.hash_state_path()[..8])
    }

    /// Returns the directory of process images.
    pub fn dump_dir(&self) -> PathBuf {
        format!("/dev/shm/tidepool-{}", &self.hash_state_path()[..12]).into()
    }

    /// Returns the hash of the state path, which names the daemon's cgroup and dump directory.
    fn hash_state_path(&self) -> String {
        let state = std::fs::canonicalize(self.state()).expect("a state directory");
        blake3::hash(state.as_os_str().as_encoded_bytes()).to_string()
    }

    /// Returns the directory of a sandbox on this host.
    pub fn sandbox_dir(&self, id: &str) -> PathBuf {
        self.state().join("sandboxes").join(id)
    }

    /// Lists the ids of the containers that wait for a sandbox. No sandbox may be starting.
    pub fn list_spares(&self) -> Vec<String> {
        let dirs = std::fs::read_dir(self.state().join("sandboxes")).expect("a state directory");
        let ids = dirs.flatten().flat_map(|dir| dir.file_name().into_string());
        ids.filter(|id| !id.contains('.') && !self.sandbox_dir(id).join("local.json").exists())
            .collect()
    }

    /// Returns the directory with the files that a sandbox has changed.
    pub fn upper_dir(&self, id: &str) -> PathBuf {
        self.sandbox_dir(id).join("disk/upper")
    }

    /// Deletes the files of a dead sandbox, as the loss of a disk would.
    pub fn delete_sandbox_files(&self, id: &str) {
        let dir = self.sandbox_dir(id);
        for mount in ["merged", "disk"] {
            let _ = Command::new("umount")
                .arg("-l")
                .arg(dir.join(mount))
                .output();
        }
        std::fs::remove_dir_all(dir).expect("the directory can be removed");
    }

    /// Runs empty commands until a turn is clean, which shows that the sandbox's processes rest.
    #[track_caller]
    pub fn wait_until_at_rest(&self, name: &str) {
        wait_until(&format!("{name} rests"), || {
            verdict_of(&self.exec(name, "true")) == "clean"
        });
    }

    /// Kills a sandbox and restores its newest checkpoint. Returns the document of the restore.
    pub fn kill_and_restore(&self, name: &str) -> Value {
        let shown = self.cli(["sandbox", "show", name]).json();
        self.kill_sandbox(&id_of(&shown));
        self.wait_until_dead(name);
        self.cli(["restore", name]).json()
    }

    /// Lists the processes, network namespaces and cgroups of these sandboxes. Also lists all
    /// mounts in the state directory, even those of other sandboxes.
    pub fn find_leftovers(&self, ids: &[String]) -> Vec<String> {
        let mut left = Vec::new();
        let state = self.state().display().to_string();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
        left.extend(
            mounts
                .lines()
                .filter(|l| l.contains(&state))
                .map(|l| format!("mount {l}")),
        );
        for id in ids {
            left.extend(
                self.processes(id)
                    .iter()
                    .map(|pid| format!("process {pid} of {id}")),
            );
            let found = Command::new("find")
                .args(["/sys/fs/cgroup", "/run/netns", "-name"])
                .arg(format!("*{id}*"))
                .stderr(Stdio::null())
                .output()
                .expect("find runs");
            left.extend(
                String::from_utf8_lossy(&found.stdout)
                    .lines()
                    .map(|l| format!("left {l}")),
            );
        }
        left
    }
}

/// Prepares a run of a program of a release, or with `None` of this checkout.
pub fn prepare_program(release: Option<&Release>, name: &str) -> Command {
    match release {
        Some(release) => release.command(name),
        None => Command::new(program(name)),
    }
}

/// Returns whether a process has pid 1 in its own pid namespace.
pub fn is_init(pid: &u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pids = status.lines().find(|l| l.starts_with("NSpid:"));
    pids.is_some_and(|l| l.ends_with("\t1"))
}

/// Returns whether a process is the QEMU of a microVM.
pub fn is_qemu(pid: &u32) -> bool {
    std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"qemu-tidepool\n")
}

impl Default for TestHost {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of the daemon:\n{}", self.log());
        }
        if !self.needs_cleaning || try_quick_cleanup(std::slice::from_mut(self)) {
            self.unmount_disk();
            return;
        }
        self.kill();
        self.criu = None;
        self.use_release(None);
        // Start a new daemon on the same state, and remove all sandboxes through it.
        self.spawn();
        let mut answered = false;
        for _ in 0..200 {
            let output = self.cli(["sandbox", "list"]);
            if output.code == 0 {
                answered = true;
                let list: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
                for sandbox in list.as_array().into_iter().flatten() {
                    if let Some(id) = sandbox["id"].as_str() {
                        self.cli(["sandbox", "rm", "--forget", id]);
                    }
                }
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        if !answered {
            eprintln!(
                "--- the daemon did not start again to clean up:\n{}",
                self.log()
            );
        }
        self.stop();
        self.unmount_disk();
    }
}
