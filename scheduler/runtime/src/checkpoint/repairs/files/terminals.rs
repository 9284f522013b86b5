//! The bytes that wait in terminals. `survey` takes them out for a dump, and `apply` puts them in.
//!
//! CRIU would write them back through the line discipline, which echoes input and adds `\r` to
//! output once more. It also cuts a full queue short, or hangs on it.

use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::ioctl_fionread;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, ptsname};
use rustix::termios::{
    Action, InputModes, LocalModes, OptionalActions, OutputModes, SpecialCodeIndex, Termios,
    tcflow, tcgetattr, tcsetattr,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// The kernel's buffers hold the most if they get pieces of this size.
const PIECE_BYTES: usize = 256;
/// The buffer of the line discipline, which comes before those.
const LINE_BYTES: usize = 4095;
/// Limit of the wait for the kernel's worker that moves bytes between the buffers.
const FLUSH_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TerminalQueues {
    master: Descriptor,
    output: Vec<u8>,
    input: Vec<u8>,
    /// The input that a program could read at once.
    ready_bytes: u64,
    /// Keys without a line's end. After a restore, init types them again.
    #[serde(skip)]
    open_line: Vec<u8>,
}

/// A terminal that neither blocks nor changes bytes, until this is dropped.
struct PlainTerminal {
    master: OwnedFd,
    slave: OwnedFd,
    settings: Termios,
    flags: OFlags,
    sends_packets: i32,
}

impl TerminalQueues {
    /// Empties the terminal of this master, if any bytes wait in it. Calls `begin` before.
    pub(crate) fn take(
        sandbox: &FrozenSandbox,
        master: Descriptor,
        begin: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<Self>> {
        let Ok(file) = sandbox.duplicate(master) else {
            return Ok(None);
        };
        let Ok(name) = ptsname(&file, Vec::new()) else {
            return Ok(None);
        };
        // Closing the only slave would tell the master that the other side has ended.
        let has_slave = sandbox.terminal_names.contains(&*name.to_string_lossy());
        let has_input = || open_slave(&file).is_ok_and(|slave| has_bytes(&slave));
        if !(has_bytes(&file) && ioctl_fionread(&file)? > 0 || has_slave && has_input()) {
            return Ok(None);
        }
        begin()?;
        let terminal = PlainTerminal::open(file)?;
        let ready_bytes = ioctl_fionread(&terminal.slave)?;
        let (input, open_line) = terminal.read_input()?;
        let output = read_all(&terminal.master).concat();
        Ok(Some(Self {
            master,
            output,
            input,
            ready_bytes,
            open_line,
        }))
    }

    pub(crate) fn put_back(&self, sandbox: &FrozenSandbox) -> io::Result<()> {
        let terminal = PlainTerminal::open(sandbox.duplicate(self.master)?)?;
        let (master, slave) = (&terminal.master, &terminal.slave);
        if !self.output.is_empty() && !is_ready(slave, PollFlags::OUT) {
            // Ctrl-S has stopped it. Only this pair starts it again.
            tcflow(slave, Action::OOff).and_then(|()| tcflow(slave, Action::OOn))?;
        }
        fill_queue(slave, master, &self.output, self.output.len() as u64)?;
        let input = [&self.input[..], &self.open_line].concat();
        fill_queue(master, slave, &input, self.ready_bytes)
    }
}

impl PlainTerminal {
    fn open(master: OwnedFd) -> io::Result<Self> {
        let mut this = Self {
            slave: open_slave(&master)?,
            settings: tcgetattr(&master)?,
            flags: fcntl_getfl(&master)?,
            sends_packets: 0,
            master,
        };
        // SAFETY: both requests take the address of an int.
        unsafe {
            libc::ioctl(
                this.master.as_raw_fd(),
                libc::TIOCGPKT,
                &raw mut this.sends_packets,
            );
            libc::ioctl(this.master.as_raw_fd(), libc::TIOCPKT, &0i32);
        }
        fcntl_setfl(&this.master, this.flags | OFlags::NONBLOCK)?;
        this.set_modes(this.settings.local_modes & LocalModes::ICANON)?;
        Ok(this)
    }

    fn set_modes(&self, modes: LocalModes) -> io::Result<()> {
        let mut plain = self.settings.clone();
        plain.local_modes = modes;
        (plain.input_modes, plain.output_modes) = (InputModes::empty(), OutputModes::empty());
        plain.special_codes[SpecialCodeIndex::VERASE] = 0;
        plain.special_codes[SpecialCodeIndex::VKILL] = 0;
        plain.special_codes[SpecialCodeIndex::VMIN] = 1;
        Ok(tcsetattr(&self.master, OptionalActions::Now, &plain)?)
    }

    /// Returns the keys that give the same reads again, and those of the open line.
    fn read_input(&self) -> io::Result<(Vec<u8>, Vec<u8>)> {
        let mut lines = read_all(&self.slave);
        if self.settings.local_modes.contains(LocalModes::ICANON) {
            let codes = &self.settings.special_codes;
            let is_end =
                |key: &u8| *key == b'\n' || *key != 0 && *key == codes[SpecialCodeIndex::VEOL];
            for line in lines
                .iter_mut()
                .filter(|line| !line.last().is_some_and(is_end))
            {
                line.push(codes[SpecialCodeIndex::VEOF]);
            }
            self.set_modes(LocalModes::empty())?;
        }
        Ok((lines.concat(), read_all(&self.slave).concat()))
    }
}

impl Drop for PlainTerminal {
    fn drop(&mut self) {
        // These calls have worked on this descriptor before.
        let _ = tcsetattr(&self.master, OptionalActions::Now, &self.settings);
        let _ = fcntl_setfl(&self.master, self.flags);
        // SAFETY: the request takes the address of an int.
        unsafe { libc::ioctl(self.master.as_raw_fd(), libc::TIOCPKT, &self.sends_packets) };
    }
}

fn open_slave(master: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let slave = ioctl_tiocgptpeer(master, flags)?;
    fcntl_setfl(&slave, OFlags::NONBLOCK)?;
    Ok(slave)
}

fn is_ready(end: &OwnedFd, event: PollFlags) -> bool {
    let mut ready = [PollFd::new(end, event)];
    poll(&mut ready, Some(&Timespec::default())).is_ok() && ready[0].revents().contains(event)
}

/// `poll` waits for the kernel's worker and sees an end of file, but nothing below `VMIN`.
fn has_bytes(end: &OwnedFd) -> bool {
    is_ready(end, PollFlags::IN) || ioctl_fionread(end).is_ok_and(|bytes| bytes > 0)
}

/// Returns the result of each read. An empty one is an end of file that was typed.
fn read_all(end: &OwnedFd) -> Vec<Vec<u8>> {
    let mut buffer = [0; 2 * LINE_BYTES];
    let read = || {
        rustix::io::read(end, &mut buffer)
            .ok()
            .map(|len| buffer[..len].to_vec())
    };
    // A terminal that is hung up meanwhile gives ends of file for ever.
    std::iter::from_fn(read).take(1 << 16).collect()
}

/// Writes bytes into one end, of which `ready_bytes` reach the line discipline of the other.
fn fill_queue(end: &OwnedFd, other: &OwnedFd, bytes: &[u8], ready_bytes: u64) -> io::Result<()> {
    let mut rest = bytes;
    let write = |rest: &mut &[u8], most: usize| {
        let written = rustix::io::write(end, &rest[..most.min(rest.len())]);
        *rest = &rest[written.unwrap_or(0)..];
        written.is_ok_and(|written| written > 0)
    };
    // The second round takes the room that the worker has made.
    for _ in 0..2 {
        while is_ready(end, PollFlags::OUT) && write(&mut rest, PIECE_BYTES) {}
        // The settings, too, must stay until the worker has passed the bytes on.
        let until = Instant::now() + FLUSH_TIME;
        is_ready(other, PollFlags::IN);
        while ioctl_fionread(other)? < ready_bytes.min(LINE_BYTES as u64) && Instant::now() < until
        {
            std::thread::sleep(Duration::from_micros(200));
        }
    }
    // Beyond its limit the kernel grants one more buffer, of twice the size of its first piece.
    write(&mut rest, PIECE_BYTES);
    let half = rest.len().div_ceil(2);
    while write(&mut rest, half) {}
    match rest.len() {
        0 => Ok(()),
        lost => Err(io::Error::other(format!(
            "{lost} bytes do not fit into their terminal again"
        ))),
    }
}
