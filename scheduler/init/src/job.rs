//! One job, a command that init runs: its process, its input and its output. `server` drives it.

use crate::filters::{self, EndedJob};
use crate::freezes::FrozenTime;
use crate::input_history::{Fit, InputHistory};
use crate::log::Log;
use crate::output_buffer::OutputBuffer;
use crate::output_order::OutputOrder;
use crate::spawn::{Refusal, Report, Spawned, StartFailure};
use crate::sys;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};
use tidepool_init::message::{ErrorKind, ExitStatus, JobDetails, JobInfo, SpawnRequest};
use tidepool_init::{END_WITH_STREAMS, KEPT_OUTPUT_BYTES, MAX_DATA, PIPED_SSH_PREFIX};

/// Limit of input that waits for a job. Beyond it, the client has to wait.
pub(crate) const MAX_INPUT_BACKLOG: usize = 256 * 1024;
/// sshd waits for all writers of a command's output. Here a server in the background must not hold
/// the command for ever, since programs of earlier releases rely on that.
const SSH_FILTER_TIME: Duration = Duration::from_secs(3);
/// Other commands wait so long for the holders of their streams, and only while those are busy.
const FILTER_TIME: Duration = Duration::from_secs(2);
/// The shortest and the longest time between two looks at those holders.
const LOOK_INTERVALS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// Limit of reads from one stream in a row, so that a process that always writes delays nobody.
pub(crate) const MAX_READS: usize = 4;
/// Time between SIGTERM and SIGKILL for a job that ran out of time.
const KILL_DELAY: Duration = Duration::from_secs(2);
/// Limit of output read from a terminal after its job has ended: others may keep writing.
const MAX_TTY_REST: u64 = 256 * 1024;

/// The phases of a job, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Its process has not started the program yet.
    Starting,
    Running,
    /// Its process has ended, and the job lasts while other processes hold its output streams.
    Lingering(ExitStatus),
    /// Its process has ended; some of its output is still in the pipes.
    Draining(ExitStatus),
    Finished(ExitStatus),
}

/// The end-of-file character of a terminal.
const END_OF_FILE: u8 = 4;

/// One output stream.
pub(crate) struct Output {
    pub(crate) fd: Option<OwnedFd>,
    /// The newest output, for clients that read late or attach again.
    pub(crate) kept: OutputBuffer,
    /// After the exit: the bytes still to read that belong to the job.
    unread: Option<u64>,
}

impl Output {
    fn new(fd: Option<OwnedFd>) -> Self {
        Self {
            fd,
            kept: OutputBuffer::new(KEPT_OUTPUT_BYTES),
            unread: None,
        }
    }

    /// Returns how many bytes may be read now without dropping any from offset `needed_from` on.
    pub(crate) fn readable_bytes(&self, needed_from: Option<u64>) -> usize {
        if self.fd.is_none() || self.unread == Some(0) {
            return 0;
        }
        let space = needed_from.map_or(MAX_DATA, |n| self.kept.free_space(n).min(MAX_DATA));
        let unread = self
            .unread
            .map_or(usize::MAX, |l| usize::try_from(l).unwrap_or(usize::MAX));
        space.min(unread)
    }

    /// Reads available output. `note` gets each piece with its offset.
    fn read(
        &mut self,
        needed_from: Option<u64>,
        scratch: &mut [u8],
        mut note: impl FnMut(u64, &[u8]),
    ) {
        for _ in 0..MAX_READS {
            let want = self.readable_bytes(needed_from).min(scratch.len());
            let Some(fd) = self.fd.as_ref().filter(|_| want > 0) else {
                return;
            };
            match sys::read(fd.as_raw_fd(), &mut scratch[..want]) {
                Ok(0) => self.fd = None,
                Ok(n) => {
                    note(self.kept.end(), &scratch[..n]);
                    self.kept.push(&scratch[..n]);
                    if let Some(unread) = &mut self.unread {
                        *unread = unread.saturating_sub(n as u64);
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    // The process has ended, so nothing of its output can follow.
                    if self.unread.is_some() {
                        self.unread = Some(0);
                    }
                    return;
                }
                Err(_) => return,
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.fd.is_none() || self.unread == Some(0)
    }
}

/// The input of a job.
pub(crate) struct Input {
    pub(crate) fd: Option<OwnedFd>,
    /// The number of its pipe, also after `fd` is closed.
    pipe: Option<u64>,
    /// Received bytes that are not yet written to the job's pipe or terminal.
    pending: VecDeque<u8>,
    history: InputHistory,
    closing: bool,
}

impl Input {
    pub(crate) fn backlog(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn received(&self) -> u64 {
        self.history.end()
    }

    /// Appends a piece of input that starts at `offset`, unless it repeats an earlier piece.
    pub(crate) fn append(&mut self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        let (kind, text) = match self.history.compare_piece(offset, data) {
            Fit::Repeated => return Ok(()),
            Fit::Next if self.closing => (ErrorKind::Invalid, "the input is closed"),
            Fit::Next => {
                self.history.push(data);
                if self.fd.is_some() {
                    self.pending.extend(data);
                }
                return Ok(());
            }
            Fit::Gap => (ErrorKind::Invalid, "input before it is missing"),
            Fit::Taken => (ErrorKind::Invalid, "another sender was faster"),
            // Not `Invalid`, which tells the sender that the job does not have the piece.
            Fit::Forgotten => (ErrorKind::Conflict, "it may or may not have arrived before"),
        };
        let end = self.received();
        let text = format!("cannot add input at offset {offset} to {end} bytes: {text}");
        Err(Refusal { kind, text })
    }

    fn flush(&mut self) {
        while !self.pending.is_empty() {
            let Some(fd) = &self.fd else {
                return self.pending.clear();
            };
            match sys::write(fd.as_fd(), self.pending.as_slices().0) {
                Ok(n) => drop(self.pending.drain(..n)),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                // The job has closed its input.
                Err(_) => self.fd = None,
            }
        }
        if self.closing {
            self.fd = None;
        }
    }
}

/// The oldest output offsets that attached clients have not received yet.
#[derive(Clone, Copy)]
/// `None` if no client is attached: new output may then replace any old output.
pub(crate) struct NeededOffsets {
    pub(crate) stdout: Option<u64>,
    pub(crate) stderr: Option<u64>,
}

/// A stream of an ended job, which background processes may still hold.
pub(crate) struct Abandoned {
    pub(crate) fd: OwnedFd,
    pub(crate) job: String,
    pub(crate) stderr: bool,
}

/// The wait of an ended job for the filters of its output.
struct FilterWait {
    /// It is moved by freezes.
    since: Instant,
    next_look: Instant,
}

pub(crate) struct Job {
    pub(crate) id: String,
    /// The [`SpawnRequest::digest`] of its request.
    pub(crate) digest: [u8; 32],
    pub(crate) request: SpawnRequest,
    pub(crate) pid: libc::pid_t,
    /// The process between init and the job, until init reaps it; see [`crate::parent`].
    pub(crate) parent: Option<libc::pid_t>,
    cwd: String,
    /// False for the file tool, whose output is the content of files.
    is_logged: bool,
    pub(crate) phase: Phase,
    /// Reports whether the program started; see [`Spawned::start_report`].
    pub(crate) start_report: Option<OwnedFd>,
    pub(crate) tty: bool,
    /// See [`END_WITH_STREAMS`].
    pub(crate) ends_with_streams: bool,
    /// The host has told it to end, so it does not linger.
    is_dismissed: bool,
    pub(crate) stdin: Input,
    pub(crate) stdout: Output,
    pub(crate) stderr: Output,
    pub(crate) order: OutputOrder,
    filter_wait: Option<FilterWait>,
    pub(crate) timed_out: bool,
    /// The time of the next signal to a job that runs out of time.
    pub(crate) signal_at: Option<Instant>,
    frozen: FrozenTime,
}

impl Job {
    pub(crate) fn new(request: &SpawnRequest, digest: [u8; 32], spawned: Spawned) -> Self {
        let time_limit = request.timeout_ms.map(Duration::from_millis);
        Self {
            id: request.job.clone(),
            digest,
            request: request.clone(),
            pid: spawned.pid,
            parent: None,
            cwd: spawned.cwd,
            is_logged: !spawned.is_own_program,
            phase: Phase::Starting,
            start_report: Some(spawned.start_report),
            tty: request.tty.is_some(),
            ends_with_streams: (request.env.iter()).any(|var| var == END_WITH_STREAMS.as_bytes()),
            is_dismissed: false,
            stdin: Input {
                pipe: spawned.stdin.as_ref().and_then(filters::identify_pipe),
                fd: spawned.stdin,
                pending: VecDeque::new(),
                history: InputHistory::default(),
                closing: false,
            },
            stdout: Output::new(Some(spawned.stdout)),
            stderr: Output::new(spawned.stderr),
            order: OutputOrder::default(),
            filter_wait: None,
            timed_out: false,
            signal_at: time_limit.and_then(|limit| Instant::now().checked_add(limit)),
            frozen: FrozenTime::default(),
        }
    }

    /// Moves its time limit by the length of a freeze.
    pub(crate) fn discount_freeze(&mut self, freeze: Duration) {
        self.frozen.add(freeze);
        self.signal_at = self.signal_at.and_then(|at| at.checked_add(freeze));
        if let Some(wait) = &mut self.filter_wait {
            wait.since += freeze;
        }
    }

    /// Returns whether it runs one of init's own tools, and no program of the user.
    pub(crate) fn is_tool(&self) -> bool {
        !self.is_logged
    }

    /// Returns the next time at which it needs init, whatever else happens.
    pub(crate) fn find_deadline(&self) -> Option<Instant> {
        let look = self.filter_wait.as_ref().map(|wait| wait.next_look);
        let first = self.signal_at.into_iter().chain(look).min();
        first.filter(|_| self.is_running())
    }

    pub(crate) fn read_longest_hold(&self) -> Duration {
        self.frozen.read_longest_hold()
    }

    /// Notes whether its output waits for a host that does not read.
    pub(crate) fn note_hold(&mut self, needed: NeededOffsets, now: Instant) {
        let is_full =
            |output: &Output, from| output.fd.is_some() && output.readable_bytes(from) == 0;
        let is_held = is_full(&self.stdout, needed.stdout) || is_full(&self.stderr, needed.stderr);
        self.frozen.note_hold(is_held && self.is_running(), now);
    }

    /// Returns the time for which the host has held it up, for its result.
    pub(crate) fn sum_up_freezes(&self) -> Duration {
        self.frozen.sum_up(self.timed_out)
    }

    /// Moves its time limit back, since a freeze was a user's pause.
    pub(crate) fn count_pause(&mut self, pause: Duration) {
        let discounted = self.frozen.remove(pause);
        self.signal_at = (self.signal_at).map(|at| at.checked_sub(discounted).unwrap_or(at));
    }

    /// Reads the reports of a starting job. Returns the failure, if its program could not start.
    pub(crate) fn read_reports(&mut self) -> Option<StartFailure> {
        loop {
            let mut bytes = [0; 8];
            let n = sys::read(self.start_report.as_ref()?.as_raw_fd(), &mut bytes).ok()?;
            let is_starting = self.phase == Phase::Starting;
            match Report::decode(&bytes[..n]) {
                Some(Report::Pid(pid)) if is_starting && self.parent.is_none() => {
                    self.parent = Some(std::mem::replace(&mut self.pid, pid));
                }
                Some(Report::Pid(_)) => {}
                Some(Report::Failure(failure)) => return Some(failure),
                // A successful `exec` closes the pipe.
                None => {
                    self.start_report = None;
                    if is_starting {
                        self.phase = Phase::Running;
                    }
                }
            }
        }
    }

    pub(crate) fn describe_failure(&self, failure: &StartFailure) -> String {
        failure.describe(&self.request.argv[0], &self.cwd)
    }

    /// Returns whether `pid` may still be that of its parent, which takes no signals.
    pub(crate) fn awaits_pid(&self) -> bool {
        self.phase == Phase::Starting && self.parent.is_none()
    }

    /// Ends the parent of a killed job. A tracer could keep that from reporting the job's end.
    pub(crate) fn kill_parent(&self) {
        if let Some(parent) = self.parent {
            let _ = sys::kill(parent, libc::SIGKILL);
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Running)
    }

    /// Returns whether it has no exit status for its clients yet.
    pub(crate) fn is_running(&self) -> bool {
        self.is_alive() || matches!(self.phase, Phase::Lingering(_))
    }

    pub(crate) fn info(&self) -> JobInfo {
        JobInfo {
            job: self.id.clone(),
            pid: self.pid.unsigned_abs(),
            tty: self.tty,
            status: match self.phase {
                Phase::Starting | Phase::Running | Phase::Lingering(_) => None,
                Phase::Draining(s) | Phase::Finished(s) => Some(s),
            },
        }
    }

    pub(crate) fn describe(&self) -> JobDetails {
        JobDetails {
            request: self.request.clone(),
            stdin_len: self.stdin.received(),
            stdout_len: self.stdout.kept.end(),
            stderr_len: self.stderr.kept.end(),
        }
    }

    /// Ends the input: closes the pipe after all bytes, or types the end-of-file character.
    pub(crate) fn close_stdin(&mut self) {
        if self.tty {
            self.stdin.pending.push_back(END_OF_FILE);
        } else {
            self.stdin.closing = true;
        }
    }

    /// Writes waiting input, reads available output, and finishes the job once it has all output.
    pub(crate) fn move_data(&mut self, needed: NeededOffsets, scratch: &mut [u8], log: &mut Log) {
        self.stdin.flush();
        if matches!(self.phase, Phase::Finished(_)) {
            return;
        }
        self.look_at_filters();
        let lengths = [self.stdout.kept.end(), self.stderr.kept.end()];
        for (output, needed_from, stderr) in [
            (&mut self.stdout, needed.stdout, false),
            (&mut self.stderr, needed.stderr, true),
        ] {
            output.read(needed_from, scratch, |offset, data| {
                if self.is_logged && (stderr || !self.id.starts_with(PIPED_SSH_PREFIX)) {
                    log.push(&self.id, stderr, Some(offset), data);
                }
            });
        }
        if self.stdout.kept.end() > lengths[0] {
            self.order.note_stdout(lengths);
        }
        if let Phase::Draining(status) | Phase::Lingering(status) = self.phase
            && self.stdout.is_complete()
            && self.stderr.is_complete()
        {
            (self.phase, self.signal_at) = (Phase::Finished(status), None);
            self.stdin.fd = None;
            self.stdin.pending = VecDeque::new();
            self.stdin.history.forget_pieces();
            self.stdout.kept.shrink();
            self.stderr.kept.shrink();
        }
    }

    /// Stops waiting for filters once they rest, or their time is over.
    fn look_at_filters(&mut self) {
        let now = Instant::now();
        let is_due = |wait: &&mut FilterWait| wait.next_look <= now;
        let wait = self.filter_wait.as_mut().filter(is_due);
        let (Some(wait), Phase::Lingering(_)) = (wait, self.phase) else {
            return;
        };
        let waited = now.saturating_duration_since(wait.since);
        let pipes = Vec::from_iter(self.stdout.fd.iter().chain(&self.stderr.fd));
        let job = EndedJob {
            session: self.pid,
            input: self.stdin.pipe,
        };
        if waited < FILTER_TIME && filters::is_output_due(&pipes, job) {
            let (shortest, longest) = LOOK_INTERVALS;
            wait.next_look = Instant::now() + (waited / 4).clamp(shortest, longest);
        } else {
            self.dismiss();
        }
    }

    /// Handles the exit of the job's process.
    ///
    /// All of its output is in the pipes by now. Later output comes from other processes.
    pub(crate) fn handle_exit(&mut self, status: ExitStatus) {
        let is_of_ssh = self.id.starts_with(PIPED_SSH_PREFIX) && self.signal_at.is_none();
        let mut pipes = self.stdout.fd.iter().chain(&self.stderr.fd);
        let may_have_filters = !self.timed_out && pipes.any(filters::has_writer);
        let may_wait = !self.tty && !self.is_dismissed;
        if may_wait && (self.ends_with_streams || is_of_ssh || may_have_filters) {
            let now = Instant::now();
            if is_of_ssh {
                self.signal_at = now.checked_add(SSH_FILTER_TIME);
            } else if !self.ends_with_streams {
                self.filter_wait = Some(FilterWait {
                    since: now,
                    next_look: now,
                });
            }
            self.phase = Phase::Lingering(status);
            return;
        }
        self.phase = Phase::Draining(status);
        for output in [&mut self.stdout, &mut self.stderr] {
            output.unread = output.fd.as_ref().map(|fd| {
                if self.tty {
                    MAX_TTY_REST
                } else {
                    sys::count_unread(fd)
                }
            });
        }
    }

    /// Stops waiting for the output of other processes than the job's first.
    pub(crate) fn dismiss(&mut self) {
        self.is_dismissed = true;
        if let Phase::Lingering(status) = self.phase {
            self.handle_exit(status);
        }
    }

    /// Signals a job that is out of time: first SIGTERM, then SIGKILL.
    pub(crate) fn signal_timeout(&mut self) {
        if matches!(self.phase, Phase::Lingering(_)) && !self.ends_with_streams {
            self.signal_at = None;
            return self.dismiss();
        }
        if self.ends_with_streams {
            if self.is_alive() {
                let _ = sys::kill(self.pid, libc::SIGKILL);
                self.kill_parent();
            }
            (self.timed_out, self.signal_at) = (true, None);
            return self.dismiss();
        }
        let signal = if self.timed_out {
            libc::SIGKILL
        } else {
            libc::SIGTERM
        };
        sys::kill_session(self.pid, signal);
        self.signal_at = if self.timed_out {
            self.kill_parent();
            None
        } else {
            Instant::now().checked_add(KILL_DELAY)
        };
        self.timed_out = true;
    }

    /// Takes the output streams, which background processes may still hold.
    pub(crate) fn take_outputs(&mut self) -> Vec<Abandoned> {
        let streams = [
            (self.stdout.fd.take(), false),
            (self.stderr.fd.take(), true),
        ];
        let abandon = |(fd, stderr): (Option<OwnedFd>, bool)| {
            let (fd, job) = (fd?, self.id.clone());
            Some(Abandoned { fd, job, stderr })
        };
        streams.into_iter().filter_map(abandon).collect()
    }
}
