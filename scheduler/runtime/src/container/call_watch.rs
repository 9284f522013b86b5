//! Answers the system calls of a build's container that a user namespace would refuse, and notes
//! them for the user. `builds.rs` starts it.
//!
//! It grants nothing: a call either goes on to the kernel, or succeeds without any effect.

use crate::resources::id_range::IdRange;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::{Value, json};
use std::io::{self, IoSliceMut, PipeReader, PipeWriter};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::thread::JoinHandle;

const MAX_ID: u32 = IdRange::SIZE - 1;
/// `AUDIT_ARCH_*`. Calls of 32-bit programs have other numbers, and go on to the kernel.
const NATIVE_ARCH: u32 = if cfg!(target_arch = "aarch64") {
    0xc000_00b7
} else {
    0xc000_003e
};

/// The name of a call, its number, and the index of its user or its mode.
type Call = (&'static str, libc::c_long, usize);

const CHOWN_CALLS: &[Call] = &[
    #[cfg(target_arch = "x86_64")]
    ("chown", libc::SYS_chown, 1),
    #[cfg(target_arch = "x86_64")]
    ("lchown", libc::SYS_lchown, 1),
    ("fchown", libc::SYS_fchown, 1),
    ("fchownat", libc::SYS_fchownat, 2),
];
const MKNOD_CALLS: &[Call] = &[
    #[cfg(target_arch = "x86_64")]
    ("mknod", libc::SYS_mknod, 1),
    ("mknodat", libc::SYS_mknodat, 2),
];

/// Watches one container, until it is dropped.
pub struct CallWatch {
    stop: PipeWriter,
    thread: JoinHandle<Findings>,
}

#[derive(Default)]
struct Findings {
    large_id: Option<u32>,
    wanted_device: bool,
}

impl CallWatch {
    /// Listens at `socket`, and makes a seccomp profile send the calls there.
    pub(crate) fn start(socket: &Path, profile: &mut Value) -> io::Result<Self> {
        profile["listenerPath"] = json!(socket);
        if let Some(rules) = profile["syscalls"].as_array_mut() {
            divert_calls(rules);
        }
        let (listener, (stopped, stop)) = (UnixListener::bind(socket)?, io::pipe()?);
        let watch = move || {
            let mut findings = Findings::default();
            if let Err(error) = serve_container(&listener, &stopped, &mut findings) {
                tracing::warn!(%error, "cannot answer the system calls of a build");
            }
            findings
        };
        let thread = std::thread::Builder::new()
            .name("build-calls".into())
            .spawn(watch)?;
        Ok(Self { stop, thread })
    }

    /// Returns a sentence for each limit that the container has met.
    pub fn finish(self) -> Vec<String> {
        drop(self.stop);
        let findings = self.thread.join().unwrap_or_default();
        let of_owner = findings.large_id.map(|id| {
            format!(
                "files kept their owner and group instead of getting the id {id}: \
                 a sandbox's user namespace has ids up to {MAX_ID}"
            )
        });
        let of_device =
            "mknod cannot make a device in a sandbox's user namespace; use those in /dev";
        of_owner
            .into_iter()
            .chain(findings.wanted_device.then(|| of_device.into()))
            .collect()
    }
}

/// Replaces the rules of the watched calls. The new ones do not overlap, so their order is free.
fn divert_calls(rules: &mut Vec<Value>) {
    for names in rules
        .iter_mut()
        .filter_map(|rule| rule["names"].as_array_mut())
    {
        names.retain(|name| {
            CHOWN_CALLS
                .iter()
                .chain(MKNOD_CALLS)
                .all(|call| *name != call.0)
        });
    }
    rules.retain(|rule| rule["names"].as_array().is_some_and(|own| !own.is_empty()));
    let mut add_rule = |name: &str, is_watched: bool, args: &[Value]| {
        let action = if is_watched {
            "SCMP_ACT_NOTIFY"
        } else {
            "SCMP_ACT_ALLOW"
        };
        rules.push(json!({"names": [name], "action": action, "args": args}));
    };
    let small = |index: usize| json!({"index": index, "op": "SCMP_CMP_LE", "value": MAX_ID});
    let large = |index: usize| json!({"index": index, "op": "SCMP_CMP_GT", "value": MAX_ID});
    for &(name, _, user) in CHOWN_CALLS {
        add_rule(name, false, &[small(user), small(user + 1)]);
        add_rule(name, true, &[small(user), large(user + 1)]);
        add_rule(name, true, &[large(user)]);
    }
    let devices = [libc::S_IFCHR, libc::S_IFBLK];
    for &(name, _, mode) in MKNOD_CALLS {
        for kind in [0, libc::S_IFREG, libc::S_IFIFO, libc::S_IFSOCK]
            .iter()
            .chain(&devices)
        {
            let has_kind = json!({
                "index": mode, "op": "SCMP_CMP_MASKED_EQ", "value": libc::S_IFMT, "valueTwo": kind,
            });
            add_rule(name, devices.contains(kind), &[has_kind]);
        }
    }
}

/// Returns false once the watch is stopped, or nothing more can come.
fn wait_for_input(source: &impl AsFd, stopped: &PipeReader) -> io::Result<bool> {
    let mut both = [
        PollFd::new(source, PollFlags::IN),
        PollFd::new(stopped, PollFlags::IN),
    ];
    retry_on_intr(|| poll(&mut both, None))?;
    Ok(both[0].revents().contains(PollFlags::IN) && both[1].revents().is_empty())
}

fn serve_container(
    listener: &UnixListener,
    stopped: &PipeReader,
    findings: &mut Findings,
) -> io::Result<()> {
    if !wait_for_input(listener, stopped)? {
        return Ok(());
    }
    let (oci_runtime, _) = listener.accept()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut attached, mut state) = (RecvAncillaryBuffer::new(&mut space), [0; 4096]);
    let state = &mut [IoSliceMut::new(&mut state)];
    recvmsg(&oci_runtime, state, &mut attached, RecvFlags::CMSG_CLOEXEC)?;
    let calls = attached.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let calls = calls.ok_or(Errno::BADMSG)?;
    while wait_for_input(&calls, stopped)? {
        match answer_call(&calls, findings) {
            // A signal has taken the call back.
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => {}
            answered => answered?,
        }
    }
    Ok(())
}

fn answer_call(calls: &OwnedFd, findings: &mut Findings) -> io::Result<()> {
    let calls = calls.as_raw_fd();
    // SAFETY: the structure consists of numbers.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes a structure of this type, which outlives the call.
    if unsafe { libc::ioctl(calls, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let is_skipped = findings.note_call(&call.data);
    let flags = if is_skipped {
        0
    } else {
        libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32
    };
    let response = libc::seccomp_notif_resp {
        id: call.id,
        val: 0,
        error: 0,
        flags,
    };
    // SAFETY: the kernel reads a structure of this type, which outlives the call.
    match unsafe { libc::ioctl(calls, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl Findings {
    /// Returns whether the call is to succeed without effect.
    fn note_call(&mut self, call: &libc::seccomp_data) -> bool {
        let read_pair = |known: &[Call]| {
            let (_, _, index) = known
                .iter()
                .find(|known| known.1 == libc::c_long::from(call.nr))?;
            let pair = [call.args[*index] as u32, call.args[index + 1] as u32];
            (call.arch == NATIVE_ARCH).then_some(pair)
        };
        self.wanted_device |= read_pair(MKNOD_CALLS).is_some_and(|[_, device]| device != 0);
        // The highest number means "unchanged".
        let mut ids = read_pair(CHOWN_CALLS).into_iter().flatten();
        let large_id = ids.find(|id| *id > MAX_ID && *id != u32::MAX);
        self.large_id = self.large_id.or(large_id);
        large_id.is_some()
    }
}
