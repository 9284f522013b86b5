//! The program that a turn runs inside the sandbox, and the processes that it leaves there.
//! `recover/host.rs` starts it with [`FLAG`].
//!
//! Each argument is a line `SLOT OPERATION ARGUMENTS`. Slot 0 is this program. The others are
//! *actors*: processes that live on and wait for lines on an abstract unix socket. Every line is
//! answered before the next one begins, and this program ends only when all actors sleep again, so
//! nothing depends on how they are scheduled. *Launchers* start programs without end and take no
//! lines.

use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::child::reap;
use crate::ops::{Held, noise};
use crate::recover::script::SLOTS;
use crate::recover::snapshot::{LAUNCHER, Snapshot};

/// First argument of the binary when it is to be a turn's program.
pub const FLAG: &str = "--tp-turn";
/// First argument when it is to print the state of its sandbox.
pub const SNAPSHOT_FLAG: &str = "--tp-snapshot";
/// The prefix of outcomes that show a fault of the sandbox, not a failed operation.
pub(crate) const BROKEN: &str = "BROKEN: ";

/// How long one operation may take; only to end a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// A pause between two rounds of a launcher, so that it leaves time for others.
const LAUNCH_PAUSE: Duration = Duration::from_millis(3);
/// The number of missing directories in a launcher's `PATH`. The child of a `vfork` searches them
/// while its parent waits.
const MISSING_DIRECTORIES: usize = 50;

/// Runs a turn's lines and prints the outcome of each.
pub fn run(lines: impl Iterator<Item = String>) -> ExitCode {
    let mut held = Held::default();
    for line in lines {
        let outcome = match dispatch(&mut held, &line) {
            Ok(()) => "ok".to_owned(),
            Err(e) => format!("{e:#}").replace('\n', "; "),
        };
        println!("{outcome}");
    }
    match (1..SLOTS).try_for_each(wait_for_sleep) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            println!("{BROKEN}{e:#}");
            ExitCode::FAILURE
        }
    }
}

pub fn print_snapshot() -> ExitCode {
    let snapshot = Snapshot::read_inside().expect("a readable sandbox");
    println!(
        "{}",
        serde_json::to_string(&snapshot).expect("text as keys")
    );
    ExitCode::SUCCESS
}

fn dispatch(held: &mut Held, line: &str) -> Result<()> {
    let (slot, operation) = line.split_once(' ').context("SLOT OPERATION")?;
    let slot: usize = slot.parse()?;
    let words: Vec<&str> = operation.split(' ').collect();
    if slot != 0 {
        send_operation(slot, operation)?;
        return match words[..] {
            // The new actor answers only once it has its name, which `find_pid` needs.
            ["fork", child] => send_operation(child.parse()?, "nothing"),
            _ => Ok(()),
        };
    }
    match words[..] {
        ["start", actor] => start_actor(actor.parse()?),
        ["launch", how] => start_launcher(how),
        ["kill", name] => signal_and_wait(name, libc::SIGKILL, "ZX"),
        ["stop", name] => signal_and_wait(name, libc::SIGSTOP, "T"),
        ["continue", name] => signal_and_wait(name, libc::SIGCONT, "SR"),
        ["print", length, seed] => {
            let text = noise(length.parse()?, seed.parse()?);
            Ok(std::io::stdout().write_all(&text)?)
        }
        _ => {
            for (actor, pid) in held.pids.iter_mut().enumerate().skip(1) {
                *pid = find_pid(&actor_name(actor)).unwrap_or(0);
            }
            held.operate(&words)
        }
    }
}

fn actor_name(slot: usize) -> String {
    format!("actor-{slot}")
}

fn address(slot: usize) -> Result<SocketAddr> {
    Ok(SocketAddr::from_abstract_name(format!("tp-actor-{slot}"))?)
}

/// Has an actor carry out an operation and waits for its answer.
fn send_operation(slot: usize, operation: &str) -> Result<()> {
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!(
        "tp-orders-{}",
        std::process::id()
    ))?)?;
    socket.set_read_timeout(Some(HANG_TIMEOUT))?;
    socket
        .send_to_addr(operation.as_bytes(), &address(slot)?)
        .context(format!("{BROKEN}actor {slot} cannot be reached"))?;
    let mut answer = [0; 4096];
    let length = socket
        .recv(&mut answer)
        .context(format!("{BROKEN}actor {slot} does not answer"))?;
    let answer = String::from_utf8_lossy(&answer[..length]);
    ensure!(answer == "ok", "{answer}");
    Ok(())
}

/// Forks twice, so that init adopts the new process. Returns true in the new process.
fn fork_detached() -> Result<bool> {
    // SAFETY: this process has one thread, so the child is a whole one.
    match unsafe { libc::fork() } {
        -1 => bail!("fork: {}", std::io::Error::last_os_error()),
        0 => {
            // SAFETY: as above; no pointers.
            let child = unsafe {
                libc::setsid();
                libc::fork()
            };
            if child != 0 {
                // SAFETY: ends the intermediate process without running its parent's exit handlers.
                unsafe { libc::_exit(i32::from(child < 0)) }
            }
            let null = fs::File::options()
                .read(true)
                .write(true)
                .open("/dev/null")?;
            for stream in 0..3 {
                // SAFETY: both descriptors are open.
                unsafe { libc::dup2(null.as_raw_fd(), stream) };
            }
            Ok(true)
        }
        between => {
            let mut status = 0;
            // SAFETY: `status` outlives the call.
            unsafe { libc::waitpid(between, &raw mut status, 0) };
            ensure!(status == 0, "fork: {status}");
            Ok(false)
        }
    }
}

fn start_actor(slot: usize) -> Result<()> {
    // Bound here, so that lines can be sent at once.
    let socket = UnixDatagram::bind_addr(&address(slot)?)?;
    if fork_detached()? {
        serve(slot, socket, Held::default());
    }
    drop(socket);
    send_operation(slot, "nothing")
}

/// Runs an actor: carries out and answers each line that arrives on its socket.
fn serve(slot: usize, mut socket: UnixDatagram, mut held: Held) -> ! {
    let mut slot = slot;
    set_name(&actor_name(slot));
    let mut line = [0; 8192];
    while let Ok((length, from)) = socket.recv_from(&mut line) {
        reap();
        let operation = String::from_utf8_lossy(&line[..length]).into_owned();
        let words: Vec<&str> = operation.split(' ').collect();
        let outcome = match words[..] {
            ["fork", other] => match fork_actor(other) {
                Ok(None) => Ok(()),
                Ok(Some((other, its))) => {
                    held.forget_threads();
                    (slot, socket) = (other, its);
                    set_name(&actor_name(slot));
                    continue;
                }
                Err(e) => Err(e),
            },
            _ => held.operate(&words),
        };
        let answer = match outcome {
            Ok(()) => "ok".to_owned(),
            Err(e) => format!("{e:#}"),
        };
        let _ = socket.send_to_addr(answer.as_bytes(), &from);
    }
    // SAFETY: ends this process without running what its parent registered for its own end.
    unsafe { libc::_exit(1) }
}

/// Forks an actor. Returns the child's slot and socket in the child, and `None` in the parent.
fn fork_actor(slot: &str) -> Result<Option<(usize, UnixDatagram)>> {
    let slot = slot.parse()?;
    let socket = UnixDatagram::bind_addr(&address(slot)?)?;
    // SAFETY: this process's other threads only wait, so the child can go on as it is.
    match unsafe { libc::fork() } {
        -1 => bail!("fork: {}", std::io::Error::last_os_error()),
        0 => Ok(Some((slot, socket))),
        _ => Ok(None),
    }
}

/// Starts a process that launches programs: `spawn` by `posix_spawn`, `shell` by a shell, which
/// uses `vfork`.
fn start_launcher(how: &str) -> Result<()> {
    let name = format!("{LAUNCHER}{how}");
    if !fork_detached()? {
        return wait_until(&name, || find_pid(&name).is_some());
    }
    // The launcher leads a process group, so that `find_pid` can tell it from its children.
    // SAFETY: no pointers.
    let answer = unsafe { libc::setsid() };
    ensure!(answer >= 0, "{}", std::io::Error::last_os_error());
    set_name(&name);
    let missing: Vec<String> = (0..MISSING_DIRECTORIES)
        .map(|n| format!("/none/{n}"))
        .collect();
    // SAFETY: this process has one thread.
    unsafe { std::env::set_var("PATH", missing.join(":") + ":/usr/bin") };
    let mut command = match how {
        "spawn" => Command::new("true"),
        _ => {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", "/bin/true; /bin/true; /bin/true; exit"]);
            shell
        }
    };
    command.stdin(Stdio::null());
    loop {
        let _ = command.status();
        std::thread::sleep(LAUNCH_PAUSE);
    }
}

fn set_name(name: &str) {
    let _ = fs::write("/proc/self/comm", name);
}

/// Returns the pid, inside the sandbox, of the living process with this name.
fn find_pid(name: &str) -> Option<i32> {
    let entries = fs::read_dir("/proc").ok()?;
    let mut pids = entries
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse::<i32>().ok());
    pids.find(|pid| {
        let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        // A launcher's child has the launcher's name until its exec, but leads no group.
        // SAFETY: no pointers.
        let leads = || !name.starts_with(LAUNCHER) || unsafe { libc::getpgid(*pid) } == *pid;
        comm.trim_end() == name && leads() && !matches!(state(*pid), None | Some('Z' | 'X'))
    })
}

fn state(pid: i32) -> Option<char> {
    read_state(Path::new(&format!("/proc/{pid}/stat")))
}

fn read_state(stat: &Path) -> Option<char> {
    let stat = fs::read_to_string(stat).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Sends a signal and waits until the process is in one of `states`, letters of `/proc/PID/stat`. A
/// process that is gone counts as `Z`. For a launcher, waits until its whole group is gone.
fn signal_and_wait(name: &str, signal: i32, states: &str) -> Result<()> {
    let pid = find_pid(name).context(format!("{BROKEN}{name} does not live"))?;
    // Signal a launcher's whole process group, so that its programs end too.
    let target = if name.starts_with(LAUNCHER) {
        -pid
    } else {
        pid
    };
    // SAFETY: no pointers.
    let answer = unsafe { libc::kill(target, signal) };
    ensure!(answer == 0, "{}", std::io::Error::last_os_error());
    wait_until(name, || {
        // SAFETY: no pointers; signal 0 only asks.
        let gone = unsafe { libc::kill(target, 0) } != 0;
        match state(pid) {
            _ if target < 0 => gone,
            // A dump that meets a stop halfway through the threads may fail.
            Some('T') => thread_states(pid).iter().all(|state| *state == 'T'),
            // While another thread ends, the process still holds its sockets.
            Some('Z') => states.contains('Z') && thread_states(pid).len() <= 1,
            None => states.contains('Z'),
            Some(state) => states.contains(state),
        }
    })
}

fn thread_states(pid: i32) -> Vec<char> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let stats = threads
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
            stat.rsplit_once(") ")?.1.chars().next()
        });
    stats.collect()
}

/// Waits until all threads of the slot's actor, if it has one, sleep, are stopped or have ended.
fn wait_for_sleep(slot: usize) -> Result<()> {
    let name = actor_name(slot);
    let Some(pid) = find_pid(&name) else {
        return Ok(());
    };
    let threads = || {
        fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
    };
    let rests = |thread: fs::DirEntry| {
        let state = read_state(&thread.path().join("stat"));
        matches!(state, None | Some('S' | 'T' | 'Z'))
    };
    wait_until(&name, || threads().flatten().all(rests))
}

fn wait_until(name: &str, done: impl Fn() -> bool) -> Result<()> {
    let start = Instant::now();
    while !done() {
        ensure!(
            start.elapsed() < HANG_TIMEOUT,
            "{BROKEN}{name} does not come to rest"
        );
        std::thread::sleep(Duration::from_micros(200));
    }
    Ok(())
}
