//! The image hook: a process that makes the open of a file wait until its content is on this host.
//! The daemon starts one as a second `tidepool-host` for each incomplete image in use.
//!
//! An overlay looks for a content in three layers: the hook's `wait`, the image's contents, and the
//! hook's `fail`. The hook never serves bytes, so its death cannot give wrong ones. It survives the
//! daemon, and ends with its last overlay or once the image is complete. See
//! `docs/design/75-images.md`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{ChildStdout, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use tidepool_fs::erofs::ContentName;

use crate::disks::detached_mount::DetachedMount;
use crate::error::{Context, Result};
use crate::fuse::ROOT;
use crate::images::dirs::{ImageDir, Mark};
use crate::images::fuse::{Found, FuseDevice, Lookup};

/// The only argument of a `tidepool-host` that is a hook. It runs in the image's directory.
pub const ARGUMENT: &str = "image-hook";
/// The daemon's socket in that directory. The hook sends a content's name and a line end.
pub(crate) const SOCKET: &str = "fetch.sock";
/// The daemon's answer if the content cannot be had. Otherwise it just closes the connection.
pub(crate) const LOST: u8 = b'!';

/// The nodes of the two directories.
const WAIT: u64 = 2;
const FAIL: u64 = 3;
/// The time between two looks at a waiting thread, and between two attempts to reach the daemon.
const PAUSE: Duration = Duration::from_millis(100);

/// The daemon's handle on a hook. New overlays can use the hook while this lives.
pub(crate) struct ImageHook {
    mount: DetachedMount,
    /// The hook sees this pipe close.
    _lifeline: Option<ChildStdout>,
}

impl ImageHook {
    pub(crate) fn start(dir: &ImageDir) -> Result<Self> {
        let device = File::options().read(true).write(true).open("/dev/fuse");
        let device = device.context("opening /dev/fuse")?;
        let descriptor = device.as_raw_fd().to_string();
        let options = [
            ("fd", descriptor.as_str()),
            ("rootmode", "40000"),
            ("user_id", "0"),
            ("group_id", "0"),
            ("allow_other", ""),
        ];
        let mount = DetachedMount::new("fuse", &options).context("mounting the image hook")?;
        // This path also works after an upgrade has replaced the binary.
        let mut hook = Command::new("/proc/self/exe");
        hook.arg0("tidepool-host").arg(ARGUMENT).current_dir(&dir.0);
        hook.stdin(device)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        // Signals of a terminal are for the daemon only.
        let hook = hook.process_group(0).spawn();
        let mut hook = hook.context("starting the image hook")?;
        let _lifeline = hook.stdout.take();
        std::thread::spawn(move || hook.wait());
        Ok(Self { mount, _lifeline })
    }

    pub(crate) fn is_alive(&self) -> bool {
        rustix::fs::statfs(self.mount.path()).is_ok()
    }

    /// Returns the overlay's layers for the contents of an image.
    pub(crate) fn surround(&self, dir: &ImageDir) -> Vec<PathBuf> {
        let root = self.mount.path();
        vec![root.join("wait"), dir.contents(), root.join("fail")]
    }
}

/// Runs a hook on the FUSE device that is its standard input.
pub fn run() -> ExitCode {
    std::thread::spawn(exit_when_complete);
    match io::stdin().as_fd().try_clone_to_owned().and_then(serve) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn own_image() -> ImageDir {
    ImageDir(".".into())
}

/// An overlay skips the layer of a hook that has ended, but cannot be mounted with it.
fn exit_when_complete() {
    let lifeline = io::stdout();
    while poll(&mut [PollFd::new(&lifeline, PollFlags::empty())], None).is_err() {}
    while !own_image().has(Mark::Complete) {
        std::thread::sleep(10 * PAUSE);
    }
    std::process::exit(0);
}

fn serve(device: OwnedFd) -> io::Result<()> {
    let device = Arc::new(FuseDevice(device.into()));
    while let Some(lookup) = device.next_lookup()? {
        let found = match (
            lookup.dir,
            &lookup.name[..],
            ContentName::parse(&lookup.name),
        ) {
            (ROOT, b"wait", _) => Found::Dir(WAIT),
            (ROOT, b"fail", _) => Found::Dir(FAIL),
            (WAIT, _, Some(name)) if own_image().content(&name).exists() => Found::Nothing,
            (WAIT, _, Some(name)) => {
                answer_later(&device, lookup, name);
                continue;
            }
            // The overlay reports the error of its last layer. ENOENT would hide the file.
            _ => Found::Error(libc::EIO),
        };
        device.answer(&lookup, found);
    }
    Ok(())
}

fn answer_later(device: &Arc<FuseDevice>, lookup: Lookup, name: ContentName) {
    let (device, thread) = (device.clone(), lookup.thread);
    let answer = Arc::new(move || device.answer(&lookup, wait_for_content(&name, thread)));
    let on_thread = answer.clone();
    if std::thread::Builder::new()
        .spawn(move || on_thread())
        .is_err()
    {
        answer();
    }
}

/// Waits as long as it takes, also for the next daemon, unless the waiting thread is killed.
fn wait_for_content(name: &ContentName, thread: u32) -> Found {
    let path = own_image().content(name);
    loop {
        let is_lost = ask_daemon(name, thread).unwrap_or(false);
        if path.exists() {
            return Found::Nothing;
        }
        if is_lost || is_killed(thread) {
            return Found::Error(libc::EIO);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Asks for a content and waits for the end of that attempt. Returns whether the content is lost.
fn ask_daemon(name: &ContentName, thread: u32) -> io::Result<bool> {
    let mut daemon = UnixStream::connect(SOCKET)?;
    daemon.set_read_timeout(Some(PAUSE))?;
    daemon.write_all(format!("{name}\n").as_bytes())?;
    let mut answer = [0];
    loop {
        match daemon.read(&mut answer) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock && !is_killed(thread) => {}
            read => return read.map(|_| answer == [LOST]),
        }
    }
}

/// Even a killed thread waits for the answer to a request that FUSE has passed on.
fn is_killed(thread: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let pending = status.lines().find_map(|line| line.strip_prefix("SigPnd:"));
    let pending = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    pending.is_some_and(|mask| mask & 1 << (libc::SIGKILL - 1) != 0)
}
