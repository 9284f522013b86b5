//! The program inside a test sandbox: runs the commands of the tests.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use tidepool_inspector_testing::{run_inside, send_line};

use crate::cases::{CASES, Case, CaseState};
use crate::ops::{mknod, rw};

/// First argument that makes this binary a process that holds objects and sleeps.
pub(crate) const HOLD: &str = "--tp-hold";

pub(crate) fn run() -> ExitCode {
    run_inside(|inside| {
        let merged = std::env::current_dir()?;
        let mut cx = CaseState::default();
        inside.serve(|command| {
            let outcome = run_command(&mut cx, command);
            std::env::set_current_dir(&merged)?;
            outcome
        })
    })
}

/// Runs a command. Only `hold` has a result: the process id inside.
fn run_command(cx: &mut CaseState, command: &str) -> Result<String> {
    let (verb, rest) = command.split_once(' ').unwrap_or((command, ""));
    match verb {
        "nothing" => {}
        "prepare" => prepare_case(cx, enter_case(rest)?)?,
        "act" => (enter_case(rest)?.act)(cx)?,

        "read" => read_everything(Path::new("."))?,
        "write" => fs::write(rest, rest)?,
        "again" => rw(rest)?.write_all_at(b"again", 0)?,
        "put" => {
            let (path, text) = split_pair(rest)?;
            rw(path)?.write_all(text.as_bytes())?;
        }
        "many" => {
            let (dir, count) = split_pair(rest)?;
            create_files(dir, count.parse()?)?;
        }
        "relink" => {
            let (from, to) = split_pair(rest)?;
            fs::hard_link(from, to)?;
            fs::remove_file(from)?;
        }
        "fifo" => mknod(rest, libc::S_IFIFO)?,

        "map" => cx.map_new(rest)?,
        "store" => cx.store()?,
        "protect" => cx.protect(libc::PROT_READ)?,
        "unprotect" => cx.protect(libc::PROT_READ | libc::PROT_WRITE)?,

        "spawn" => run_processes(rest.parse()?)?,
        "thread" => std::thread::spawn(|| ())
            .join()
            .map_err(|_| anyhow!("thread panicked"))?,
        "spin" => spin_until_next_command()?,
        "wait" => wait_in_every_way()?,
        #[cfg(target_arch = "x86_64")]
        "old-pause" => pause_in_32_bit_call(),
        "hold" => return Ok(start_holder(rest)?.to_string()),
        "stop" => kill_process(parse_pid(rest)?, Signal::STOP)?,
        "signal" => kill_process(parse_pid(rest)?, Signal::USR1)?,
        "limit" => limit_files(parse_pid(rest)?)?,

        "connect" => std::mem::forget(std::net::TcpStream::connect(rest)?),
        "mount" => {
            fs::create_dir(rest)?;
            mount("tmpfs", rest, "tmpfs", MountFlags::empty(), None)?;
        }
        "umount" => unmount(rest, UnmountFlags::empty())?,
        other => bail!("no such command: {other}"),
    }
    Ok(String::new())
}

fn split_pair(words: &str) -> Result<(&str, &str)> {
    words
        .split_once(' ')
        .with_context(|| format!("expected two words, got {words}"))
}

fn parse_pid(word: &str) -> Result<Pid> {
    Pid::from_raw(word.parse()?).context("a process id")
}

/// Finds a case and enters its directory.
fn enter_case(name: &str) -> Result<&'static Case> {
    let case = CASES.iter().find(|c| c.name == name);
    let case = case.context("no such case")?;
    std::env::set_current_dir(case.name)?;
    Ok(case)
}

fn prepare_case(cx: &mut CaseState, case: &Case) -> Result<()> {
    fs::write("still", b"must not be dirty")?;
    (case.prepare)(cx)
}

fn create_files(dir: &str, count: u32) -> Result<()> {
    fs::create_dir(dir)?;
    (0..count).try_for_each(|i| Ok(fs::write(format!("{dir}/{i}"), b"x")?))
}

/// Runs processes that end with status 1, one after the other.
fn run_processes(count: u32) -> Result<()> {
    for _ in 0..count {
        let status = Command::new("/bin/false").status()?;
        ensure!(!status.success(), "false succeeded");
    }
    Ok(())
}

/// Keeps running until the next command begins to arrive.
fn spin_until_next_command() -> Result<()> {
    let stdin = std::io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
    send_line("spinning")?;
    while poll(&mut fds, Some(&Timespec::default()))? == 0 {}
    Ok(())
}

#[cfg(target_arch = "x86_64")]
fn pause_in_32_bit_call() {
    // SAFETY: the call of that number (pause) touches no memory.
    std::thread::spawn(|| unsafe {
        std::arch::asm!("int 0x80", inout("eax") 29 => _, options(nostack));
    });
}

fn limit_files(pid: Pid) -> Result<()> {
    let limit = Rlimit {
        current: Some(7),
        maximum: Some(77),
    };
    prlimit(Some(pid), Resource::Nofile, limit)?;
    Ok(())
}

/// Starts a process that holds these objects and sleeps, so that others can change its state.
fn start_holder(objects: &str) -> Result<u32> {
    let mut holder = Command::new(std::env::current_exe()?)
        .arg(HOLD)
        .args(objects.split(' '))
        .stdout(Stdio::piped())
        .spawn()?;
    let mut ready = [0; "ready\n".len()];
    let mut stdout = holder.stdout.take().context("no stdout")?;
    stdout.read_exact(&mut ready)?;
    Ok(holder.id())
}

/// Runs the process of `hold`.
pub(crate) fn hold(objects: &[String]) -> ExitCode {
    if let Err(error) = objects.iter().try_for_each(|object| hold_object(object)) {
        eprintln!("{error:?}");
        return ExitCode::FAILURE;
    }
    println!("ready");
    loop {
        // SAFETY: no pointers.
        unsafe { libc::pause() };
    }
}

fn hold_object(object: &str) -> Result<()> {
    match object.split_once('=').unwrap_or((object, "")) {
        ("fifo", path) => std::mem::forget(rw(path)?),
        ("listen", address) => std::mem::forget(std::net::TcpListener::bind(address)?),
        ("block", _) => {
            // SAFETY: the set is initialised before it is used, and outlives the calls.
            unsafe {
                let mut set = std::mem::zeroed();
                libc::sigemptyset(&raw mut set);
                libc::sigaddset(&raw mut set, libc::SIGUSR1);
                libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
            }
        }
        ("unshare", _) => {
            // SAFETY: no pointers; one thread.
            let answer = unsafe { libc::unshare(libc::CLONE_NEWUTS) };
            ensure!(answer == 0, "{}", std::io::Error::last_os_error());
        }
        ("map", path) => {
            let mut state = CaseState::default();
            state.map_new(path)?;
            std::mem::forget(state);
        }
        ("no-main", _) => {
            std::thread::spawn(std::thread::park);
            println!("ready");
            // SAFETY: no pointers. It ends only this thread, which holds no lock.
            unsafe { libc::syscall(libc::SYS_exit, 0) };
        }
        _ => bail!("cannot hold {object}"),
    }
    Ok(())
}

/// Starts threads that wait longer than any test runs, each in a different way.
fn wait_in_every_way() -> Result<()> {
    use rustix::event::epoll;
    const LONG: std::time::Duration = std::time::Duration::from_secs(1_000_000);

    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let (mut reader, writer) = std::io::pipe()?;
    let (quiet, other) = std::io::pipe()?;
    let events = epoll::create(epoll::CreateFlags::empty())?;
    let waits: Vec<Box<dyn FnOnce() + Send>> = vec![
        Box::new(move || drop(listener.accept())),
        Box::new(move || drop((reader.read(&mut [0]), writer))),
        Box::new(|| std::thread::sleep(LONG)),
        Box::new(std::thread::park),
        Box::new(|| std::thread::park_timeout(LONG)),
        Box::new(move || {
            let mut fds = [PollFd::new(&quiet, PollFlags::IN)];
            // SAFETY: `fds` has one entry, laid out as a `pollfd`, and outlives the call.
            unsafe { libc::poll(fds.as_mut_ptr().cast(), 1, -1) };
            drop(other);
        }),
        Box::new(|| {
            // SAFETY: no descriptors, so no memory.
            unsafe { libc::poll(std::ptr::null_mut(), 0, 1_000_000_000) };
        }),
        Box::new(|| {
            let limit = Timespec {
                tv_sec: 1_000_000,
                tv_nsec: 0,
            };
            let _ = poll(&mut [], Some(&limit));
        }),
        Box::new(move || {
            let mut room = [epoll::Event {
                flags: epoll::EventFlags::empty(),
                data: epoll::EventData::new_u64(0),
            }];
            while epoll::wait(&events, &mut room, None).is_err() {}
        }),
        Box::new(|| {
            // SAFETY: no pointers.
            unsafe { libc::pause() };
        }),
    ];
    for wait in waits {
        std::thread::spawn(wait);
    }
    Ok(())
}

/// Reads the contents and metadata of all entries below `dir`, which must dirty none of them.
fn read_everything(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let meta = fs::symlink_metadata(&path)?;
        let mut buffer = [0u8; 4096];
        let _ = rustix::fs::lgetxattr(&path, "user.nothing", &mut buffer[..]);
        let _ = rustix::fs::access(&path, rustix::fs::Access::READ_OK);
        if meta.is_dir() {
            read_everything(&path)?;
        } else if meta.is_symlink() {
            fs::read_link(&path)?;
        } else if meta.is_file() {
            fs::read(&path)?;
        }
    }
    Ok(())
}
