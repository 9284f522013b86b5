//! Tests thaw watches after real dumps, with processes that wait or run in every way.
//!
//! The tests need root, eBPF, runc and CRIU, and fail without them. Thaws without a dump are tested
//! in `tests/effects/thaws.rs`.

#[path = "../../scheduler/runtime/tests/common/mod.rs"]
mod common;

use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use common::{Host, eventually, exec};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tidepool_inspector::{
    Inspector, InspectorOptions, SandboxSlot, Target, TaskTable, ThawBecause, ThawOutcome,
    ThawWatch,
};
use tidepool_runtime::{InitClient, SandboxName, State};

/// Far longer than threads need to return to their wait; ends a hang.
const PATIENCE: Duration = Duration::from_secs(30);

/// Dumps in a row after which a waiting thread may count as having run. On a busy machine a thread
/// can have to wait for a lock or a page on its way back, which looks like a wake-up.
const MAX_DOUBTS: u32 = 2;

/// A sandbox with its own inspector.
struct Watched {
    inspector: Inspector,
    slot: SandboxSlot,
    init: u32,
    name: SandboxName,
    client: InitClient,
    // Dropped last.
    host: Host,
}

impl Watched {
    async fn new(what: &str) -> Self {
        let host = Host::new().await;
        let (name, client) = host.sandbox(what).await;
        let state = host.runtime.state(&name).await.expect("a state");
        let State::Running(created) = state else {
            panic!("{state:?}");
        };
        let inspector = Inspector::load(&InspectorOptions::default()).expect("loaded");
        let target = Target {
            pid_ns_inode: created.pid_ns_inode,
            upper_dir: host
                .runtime
                .resources()
                .layers(&name)
                .expect("layers")
                .upper,
        };
        let slot = inspector.register(&target).expect("registered");
        Self {
            inspector,
            slot,
            init: created.init_pid.cast_unsigned(),
            name,
            client,
            host,
        }
    }

    /// A file of the sandbox.
    fn file(&self, path: &str) -> PathBuf {
        let layers = self
            .host
            .runtime
            .resources()
            .layers(&self.name)
            .expect("layers");
        layers.merged.join(path)
    }

    /// Starts a Python program in the background and waits until it calls `ready()`.
    async fn start(&self, name: &str, python: &str) {
        let program = format!(
            "import os, select, signal, socket, threading, time\n\
             ready = lambda: open('/tmp/{name}.ready', 'w').close()\n{python}\n"
        );
        let start = format!(
            "cat > /tmp/{name}.py <<'END OF PROGRAM'\n{program}\nEND OF PROGRAM\n\
             python3 /tmp/{name}.py </dev/null >/tmp/{name}.log 2>&1 &"
        );
        exec(&self.client, &start).await;
        eventually(&self.client, &format!("test -e /tmp/{name}.ready")).await;
    }

    /// The threads of the sandbox, without those of its init.
    fn tasks(&self) -> TaskTable {
        let mut tasks = self.inspector.tasks(self.slot).expect("tasks");
        tasks.tasks.retain(|t| t.tgid != self.init);
        tasks
    }

    /// Waits until no thread runs for a tenth of a second.
    fn settle(&self) {
        let start = Instant::now();
        let mut before = self.tasks();
        while start.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(100));
            let now = self.tasks();
            if now.ran_since(&before).is_empty() {
                return;
            }
            before = now;
        }
        panic!("no rest: {before:?}");
    }

    /// Waits until a busy program has computed for a while, and so has left `ready()`.
    fn wait_until_busy(&self) {
        let used_ns = || -> u64 {
            self.tasks()
                .tasks
                .iter()
                .map(|t| t.sum_exec_runtime_ns)
                .sum()
        };
        let (start, before_ns) = (Instant::now(), used_ns());
        while used_ns() < before_ns + 50_000_000 {
            assert!(start.elapsed() < PATIENCE, "it does not compute");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The host process id of the process with this name.
    fn pid(&self, comm: &str) -> Pid {
        let tasks = self.tasks();
        let task = tasks.tasks.iter().find(|t| t.comm == comm);
        let pid = task.unwrap_or_else(|| panic!("no {comm}: {tasks:?}")).tgid;
        Pid::from_raw(pid.cast_signed()).expect("a number")
    }

    /// Freezes and dumps the sandbox, and begins a watch.
    async fn dump(&self) -> ThawWatch {
        let images = self.host.dir.path().join("images");
        let runtime = &self.host.runtime;
        runtime.pause(&self.name).await.expect("paused");
        let dumped = runtime.checkpoint(&self.name, &images).await;
        dumped.expect("dumped");
        fs::remove_dir_all(images).expect("removed");
        self.inspector.watch_thaw(self.slot).expect("watched")
    }

    async fn thaw(&self) {
        let thawed = self.host.runtime.resume(&self.name).await;
        thawed.expect("resumed");
    }

    /// Polls until the final answer. Returns `Pending` if there is none.
    fn wait_for_answer(&self, watch: &ThawWatch) -> ThawOutcome {
        let start = Instant::now();
        loop {
            let thaw = watch.poll(self.init).expect("polled");
            if thaw != ThawOutcome::Pending || start.elapsed() > PATIENCE {
                return thaw;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Dumps and thaws the sandbox, and expects that nothing ran. Returns the baseline and the
    /// number of threads whose interrupted wait was resumed.
    async fn expect_quiet_after_dump(&self) -> (TaskTable, usize) {
        for _ in 0..=MAX_DOUBTS {
            let watch = self.dump().await;
            // Nothing is thawed yet.
            assert_eq!(watch.poll(self.init).expect("polled"), ThawOutcome::Pending);
            self.thaw().await;
            match self.wait_for_answer(&watch) {
                ThawOutcome::Quiet { tasks, resumed } => return (tasks, resumed.len()),
                ThawOutcome::Ran(ran) if ran.iter().all(|r| r.because == ThawBecause::Moved) => {
                    eprintln!("a doubt: {ran:?}");
                }
                other => panic!("{other:?}"),
            }
            self.settle();
        }
        panic!("waiting threads moved after every dump");
    }

    /// Dumps and thaws the sandbox, and expects that something ran for one of these reasons.
    async fn expect_run_after_dump(&self, because: &[ThawBecause]) {
        let watch = self.dump().await;
        self.thaw().await;
        self.expect_run(&watch, because);
    }

    /// Waits until the program has run since this reading.
    fn wait_until_run_since(&self, before: &TaskTable) {
        let start = Instant::now();
        let ran = || {
            let ran = self.tasks().ran_since(before);
            ran.iter().any(|r| r.task.comm == "python3")
        };
        while !ran() {
            assert!(start.elapsed() < PATIENCE, "it never ran");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Expects that something ran for one of these reasons.
    fn expect_run(&self, watch: &ThawWatch, because: &[ThawBecause]) {
        let ThawOutcome::Ran(ran) = self.wait_for_answer(watch) else {
            panic!("{:?}", watch.poll(self.init));
        };
        assert!(
            ran.iter().any(|r| because.contains(&r.because)),
            "{because:?}: {ran:?}"
        );
    }
}

/// Programs that only wait: their names and their Python.
const IDLE: &[(&str, &str)] = &[
    (
        "accept",
        "s = socket.socket(); s.bind(('127.0.0.1', 8000)); s.listen(); ready(); s.accept()"),
    // The shell waits in wait4, and its child sleeps with a time limit.
    (
        "shell",
        "ready(); os.execvp('bash', ['bash', '-c', 'sleep 100000; true'])"),
    (
        "poll",
        "p = select.poll(); p.register(os.pipe()[0]); ready(); p.poll()"),
    (
        "poll-limit",
        "p = select.poll(); p.register(os.pipe()[0]); ready(); p.poll(100000000)"),
    (
        "epoll",
        "p = select.epoll(); p.register(os.pipe()[0]); ready(); p.poll()"),
    (
        "epoll-limit",
        "p = select.epoll(); p.register(os.pipe()[0]); ready(); p.poll(100000)"),
    (
        "select",
        "ready(); select.select([os.pipe()[0]], [], [])"),
    (
        "select-limit",
        "ready(); select.select([os.pipe()[0]], [], [], 100000)"),
    ("pause", "ready(); signal.pause()"),
    ("sleep", "ready(); time.sleep(100000)"),
    ("sigwait", "ready(); signal.sigwait([signal.SIGUSR1])"),
    ("pipe", "r, w = os.pipe(); ready(); os.read(r, 1)"),
    ("tty", "a, b = os.openpty(); ready(); os.read(b, 100)"),
    (
        "recv",
        "a, b = socket.socketpair(); ready(); a.recv(100)"),
    (
        "zombie",
        "os.posix_spawn('/bin/true', ['true'], {}); ready(); signal.pause()"),
    (
        "threads",
        "a, b = socket.socketpair()
held = threading.Lock(); held.acquire()
for wait in [held.acquire, threading.Event().wait, lambda: threading.Event().wait(100000), lambda: a.recv(10)]:
    threading.Thread(target=wait).start()
ready(); threading.Event().wait()"),
];

#[tokio::test(flavor = "multi_thread")]
async fn idle_processes_have_not_run_after_many_dumps() {
    let watched = Watched::new("idle").await;
    for (name, python) in IDLE {
        watched.start(name, python).await;
    }
    watched.settle();
    let threads = watched.tasks().tasks.len();
    // A lower bound: the program `threads` starts four more tasks, and `shell` one.
    assert!(threads >= IDLE.len() + 5, "{threads}");
    for round in 0..20 {
        let (tasks, resumed) = watched.expect_quiet_after_dump().await;
        assert_eq!(resumed, 0, "a program saw EINTR");
        // The reading is a good baseline: nothing moves any more.
        std::thread::sleep(Duration::from_millis(20));
        let mut ran = watched
            .inspector
            .tasks(watched.slot)
            .expect("tasks")
            .ran_since(&tasks);
        ran.retain(|r| r.task.tgid != watched.init);
        assert!(ran.is_empty(), "round {round}: {ran:?}");
        // The baseline includes init, which `threads` omits.
        assert_eq!(tasks.tasks.len(), threads + 1);
    }
    // A process that runs later differs from the baseline.
    let (tasks, _) = watched.expect_quiet_after_dump().await;
    exec(&watched.client, "exec 3<>/dev/tcp/127.0.0.1/8000").await;
    assert!(
        watched
            .tasks()
            .ran_since(&tasks)
            .iter()
            .any(|r| r.task.comm == "python3")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn timer_loop_has_run() {
    let watched = Watched::new("timer").await;
    watched
        .start("timer", "ready()\nwhile True: time.sleep(0.005)")
        .await;
    for _ in 0..20 {
        let watch = watched.dump().await;
        watched.thaw().await;
        // If its sleep is not over yet, a later reading shows it.
        if let ThawOutcome::Quiet { tasks, .. } = watched.wait_for_answer(&watch) {
            watched.wait_until_run_since(&tasks);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_connected_during_freeze_has_run() {
    let watched = Watched::new("connection").await;
    let server = "s = socket.socket(); s.bind(('127.0.0.1', 8000)); s.listen(); ready(); kept = []\n\
                  while True:\n c = s.accept(); kept.append(c); c[0].send(b'!')";
    watched.start("server", server).await;
    watched.settle();
    let watch = watched.dump().await;
    // The host connects inside the sandbox's network, without any frozen process.
    let init = watched.init;
    let connecting = std::thread::spawn(move || {
        let network = fs::File::open(format!("/proc/{init}/ns/net")).expect("a network");
        move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&network),
            Some(LinkNameSpaceType::Network),
        )
        .expect("entered");
        TcpStream::connect("127.0.0.1:8000").expect("connected")
    });
    let mut peer = connecting.join().expect("connected");
    watched.thaw().await;
    watched.expect_run(&watch, &[ThawBecause::Called]);
    let mut byte = [0];
    peer.read_exact(&mut byte).expect("answered");
}

#[tokio::test(flavor = "multi_thread")]
async fn thread_in_user_mode_at_freeze_has_run() {
    let watched = Watched::new("user").await;
    watched.start("busy", "ready()\nwhile True: pass").await;
    watched.wait_until_busy();
    watched
        .expect_run_after_dump(&[ThawBecause::UserMode])
        .await;
    kill_process(watched.pid("python3"), Signal::KILL).expect("killed");
    while !watched.tasks().tasks.is_empty() {
        std::thread::sleep(Duration::from_millis(5));
    }

    // Busy at the freeze; afterwards it goes to sleep with a single system call.
    watched
        .start(
            "until",
            "import mmap
f = open('/tmp/flag', 'w+b'); f.write(b'0' * 4096); f.flush()
m = mmap.mmap(f.fileno(), 4096)
ready()
while m[0] == 48: pass
signal.pause()",
        )
        .await;
    watched.wait_until_busy();
    let watch = watched.dump().await;
    fs::write(watched.file("tmp/flag"), "1").expect("written");
    watched.thaw().await;
    watched.settle();
    watched.expect_run(&watch, &[ThawBecause::UserMode]);
}

#[tokio::test(flavor = "multi_thread")]
async fn signalled_born_or_ended_process_has_run() {
    let watched = Watched::new("signals").await;
    watched
        .start(
            "handler",
            "signal.signal(signal.SIGUSR1, lambda *a: None); ready()\nwhile True: signal.pause()",
        )
        .await;
    watched.settle();
    let watch = watched.dump().await;
    kill_process(watched.pid("python3"), Signal::USR1).expect("signalled");
    watched.thaw().await;
    watched.expect_run(&watch, &[ThawBecause::Signal]);
    drop(watch);

    // A process that has ended before the poll.
    watched.settle();
    let watch = watched.dump().await;
    watched.thaw().await;
    exec(&watched.client, "true").await;
    watched.expect_run(&watch, &[ThawBecause::New]);
    drop(watch);

    watched.settle();
    let watch = watched.dump().await;
    kill_process(watched.pid("python3"), Signal::KILL).expect("killed");
    watched.thaw().await;
    while !watched.tasks().tasks.is_empty() {
        std::thread::sleep(Duration::from_millis(5));
    }
    watched.expect_run(&watch, &[ThawBecause::Gone]);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_write_has_run() {
    let watched = Watched::new("write").await;
    watched
        .start(
            "full",
            "r, w = os.pipe(); ready(); os.write(w, b'x' * 65536); os.write(w, b'x')",
        )
        .await;
    watched.settle();
    watched.expect_run_after_dump(&[ThawBecause::MayAct]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_running_thread_among_idle_ones_has_run() {
    let watched = Watched::new("one").await;
    watched
        .start(
            "threads",
            "def tick(event):
    while True: event.set(); time.sleep(0.0001)
event = threading.Event()
threading.Thread(target=tick, args=[event]).start()
ready()
while True: event.wait(); event.clear()",
        )
        .await;
    for _ in 0..5 {
        let watch = watched.dump().await;
        watched.thaw().await;
        // The running thread shows at once or in a later reading.
        if let ThawOutcome::Quiet { tasks, .. } = watched.wait_for_answer(&watch) {
            watched.wait_until_run_since(&tasks);
        }
    }
}
