//! [`run_inside`]: creates the namespaces and mounts of a sandbox and runs its first process.

use std::ffi::CString;
use std::fs;
use std::io::Write;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Signal, set_parent_process_death_signal};

/// The first argument of a program that is started as a sandbox. Its directory follows.
pub(crate) const FLAG: &str = "--tp-sandbox";

/// The first process of a sandbox. Its working directory is the overlay.
#[derive(Debug)]
pub struct Inside {
    dir: PathBuf,
    host_pid: u32,
}

impl Inside {
    /// Returns the directory with the layers of the overlay.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Tells the host that the sandbox is complete. [`TestSandbox::start`] waits for this.
    ///
    /// [`TestSandbox::start`]: crate::TestSandbox::start
    pub fn report_ready(&self) -> Result<()> {
        send_line(&format!("init {}", self.host_pid))
    }

    /// Reports that the sandbox is ready and runs commands until the host closes stdin.
    pub fn serve(&self, mut run: impl FnMut(&str) -> Result<String>) -> Result<()> {
        self.report_ready()?;
        for command in std::io::stdin().lines() {
            match run(&command?) {
                Ok(result) => send_line(&format!("ok {result}"))?,
                Err(error) => send_line(&format!("{error:?}").replace('\n', "; "))?,
            }
        }
        Ok(())
    }
}

/// Returns whether this program was started as the first process of a sandbox.
#[must_use]
pub fn is_inside() -> bool {
    std::env::args_os().nth(1).is_some_and(|a| a == FLAG)
}

/// Creates the sandbox and runs its first process. Needs a program with a single thread.
pub fn run_inside(first_process: impl FnOnce(&Inside) -> Result<()>) -> ExitCode {
    match create_sandbox(first_process) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("test sandbox: {error:?}");
            ExitCode::FAILURE
        }
    }
}

/// Sends a line to the host.
pub fn send_line(line: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

fn create_sandbox(first_process: impl FnOnce(&Inside) -> Result<()>) -> Result<()> {
    let dir = PathBuf::from(std::env::args_os().nth(2).context("no directory")?);
    set_parent_process_death_signal(Some(Signal::KILL))?;
    unshare_namespaces()?;
    enable_loopback()?;
    let merged = dir.join("merged");
    mount_overlay(
        &dir.join("lower"),
        &dir.join("upper"),
        &dir.join("work"),
        &merged,
    )?;
    mount("tp-shm", "/dev/shm", "tmpfs", MountFlags::NOATIME, None).context("mounting /dev/shm")?;
    std::env::set_current_dir(merged)?;

    // Only children enter the new pid namespace, so the child is its first process.
    // SAFETY: this process has one thread, so the child inherits no lock of another thread.
    match unsafe { libc::fork() } {
        -1 => bail!("fork: {}", std::io::Error::last_os_error()),
        0 => {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The host's procfs is still mounted and shows the host's number of this process.
            let host_pid = fs::read_link("/proc/self")?;
            let host_pid = host_pid.to_str().context("/proc/self")?.parse()?;
            mount("tp-proc", "/proc", "proc", MountFlags::empty(), None)
                .context("mounting /proc")?;
            first_process(&Inside { dir, host_pid })
        }
        child => {
            let mut status = 0;
            // SAFETY: `status` outlives the call.
            unsafe { libc::waitpid(child, &raw mut status, 0) };
            Ok(())
        }
    }
}

/// Enters new namespaces. Mounts in them do not reach the host.
fn unshare_namespaces() -> Result<()> {
    let new = libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWNET;
    // SAFETY: no pointers; this process has one thread.
    let answer = unsafe { libc::unshare(new) };
    let error = std::io::Error::last_os_error();
    ensure!(answer == 0, "cannot create namespaces: {error}");
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    Ok(mount_change("/", private)?)
}

/// Enables the loopback interface of the new network namespace.
fn enable_loopback() -> Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: all zeroes are a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[0] = b'l' as _;
    request.ifr_name[1] = b'o' as _;
    request.ifr_ifru.ifru_flags = libc::IFF_UP as _;
    // SAFETY: the kernel reads the structure, which outlives the call.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    let error = std::io::Error::last_os_error();
    ensure!(answer == 0, "cannot enable the loopback interface: {error}");
    Ok(())
}

/// Mounts an overlay. Unlike real sandboxes, it keeps the kernel's defaults for overlay features.
pub fn mount_overlay(lower: &Path, upper: &Path, work: &Path, at: &Path) -> Result<()> {
    let layers = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower.display(),
        upper.display(),
        work.display()
    );
    let layers = CString::new(layers)?;
    // With noatime, reading changes nothing. With nodev, a written device file reaches no device.
    let flags = MountFlags::NOATIME | MountFlags::NODEV;
    mount("tp-overlay", at, "overlay", flags, layers.as_c_str())
        .with_context(|| format!("mounting an overlay on {}", at.display()))
}
