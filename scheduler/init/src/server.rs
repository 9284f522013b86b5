//! The event loop: serves connections, moves job input and output, and reaps processes. `main` runs
//! it.

use crate::connection::{Attachment, Connection};
use crate::freezes::{self, FreezeMeter, LongestFreeze};
use crate::job::{Abandoned, Job, MAX_INPUT_BACKLOG, MAX_READS, NeededOffsets, Phase};
use crate::job_options::{is_service, list_tmpfs};
use crate::log::Log;
use crate::spawn::{self, Defaults};
use crate::{passed_signals, remains, sys};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};
use tidepool_init::auth::Key;
use tidepool_init::message::{ErrorKind, Event, Request, Setup, SignalScope, SpawnRequest};
use tidepool_init::{MAX_DATA, MAX_JOBS};

/// Room for authenticated connections. They may also use the room of unauthenticated ones.
const MAX_CONNECTIONS: usize = 256;
/// Limit of unauthenticated connections. A new one replaces the oldest.
const MAX_UNAUTHENTICATED: usize = 128;
/// Limit of kept output of all jobs. Beyond it, the largest buffers lose their oldest bytes.
const MAX_KEPT_OUTPUT: usize = 64 * 1024 * 1024;
/// The longest wait. Only a wait with a time-out shows a freeze.
const LONGEST_WAIT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

pub(crate) struct Server {
    key: Key,
    defaults: Defaults,
    listener: TcpListener,
    connections: Vec<Connection>,
    jobs: Vec<Job>,
    /// Their output goes only to the log, so that background processes never block.
    abandoned: Vec<Abandoned>,
    log: Log,
    freezes: FreezeMeter,
    longest_freeze: LongestFreeze,
    scratch: Vec<u8>,
}

enum Reply {
    Event(Event),
    Attach(Attachment),
    None,
}

fn refuse(kind: ErrorKind, text: impl Into<String>) -> Reply {
    Reply::Event(Event::build_error(kind, text))
}

fn tell_time(time: Duration) -> Reply {
    let ms = time.as_millis() as u64;
    Reply::Event(Event::Frozen { ms })
}

impl Server {
    /// `listener` must not block.
    pub(crate) fn new(setup: Setup, listener: TcpListener) -> Self {
        Self {
            key: setup.key,
            defaults: Defaults {
                user: setup.user,
                cwd: setup.cwd,
                env: setup.env,
            },
            listener,
            connections: Vec::new(),
            jobs: Vec::new(),
            abandoned: Vec::new(),
            log: Log::default(),
            freezes: FreezeMeter::start(),
            longest_freeze: LongestFreeze::default(),
            scratch: vec![0; MAX_DATA],
        }
    }

    /// Does all work that is possible now, then waits for more.
    pub(crate) fn run_once(&mut self) -> io::Result<()> {
        self.reap_children();
        self.pass_signals_on();
        self.accept_connections();
        self.log_abandoned_output();
        self.advance_jobs();
        self.serve_requests();
        // Again, since requests may have started jobs or brought input.
        self.advance_jobs();
        self.send_job_events();
        let now = Instant::now();
        self.connections
            .retain(|c| !c.dead && c.auth_deadline().is_none_or(|t| t > now));
        self.limit_kept_output();
        self.wait_for_work()
    }

    fn reap_children(&mut self) {
        while let Some(pid) = sys::take_stopped() {
            // A stopped parent would not pass the end of its job on.
            if self.jobs.iter().any(|j| j.parent == Some(pid)) {
                let _ = sys::kill(pid, libc::SIGCONT);
            }
        }
        while let Some(pid) = sys::peek_exited() {
            // The pid of a job may still wait in its report.
            for i in (0..self.jobs.len()).rev() {
                self.check_start(i);
            }
            let index = self.jobs.iter().position(|j| j.pid == pid && j.is_alive());
            if let Some(i) = index
                && self.jobs[i].timed_out
                && !self.jobs[i].ends_with_streams
            {
                // Kill the rest of the session before the reap, while the pid cannot be reused.
                sys::kill_session(pid, libc::SIGKILL);
            }
            let status = sys::reap(pid);
            if let Some(i) = index {
                let variables = &self.jobs[i].request.env;
                if is_service(variables) {
                    remains::end_run(&list_tmpfs(variables));
                }
                self.jobs[i].handle_exit(status);
            } else if let Some(job) = self.jobs.iter_mut().find(|j| j.parent == Some(pid)) {
                job.parent = None;
            }
        }
    }

    fn pass_signals_on(&self) {
        for signal in passed_signals::take_signals() {
            let mut running = self.jobs.iter().filter(|job| job.phase == Phase::Running);
            if let Some(program) = running.find(|job| is_service(&job.request.env)) {
                passed_signals::pass_on(program.pid, signal);
            }
        }
    }

    /// Reads a starting job's report. Returns true only if the start failed and the job is removed.
    fn check_start(&mut self, index: usize) -> bool {
        let Some(failure) = self.jobs[index].read_reports() else {
            return false;
        };
        let job = self.jobs.remove(index);
        let text = job.describe_failure(&failure);
        self.detach_all(&job.id, failure.kind(), &text);
        true
    }

    /// Tells all connections that are attached to a removed job why it is gone.
    fn detach_all(&mut self, job: &str, kind: ErrorKind, text: &str) {
        for connection in &mut self.connections {
            if connection.attachment.as_ref().is_some_and(|a| a.job == job) {
                connection.attachment = None;
                connection.send_error(kind, text);
            }
        }
    }

    fn accept_connections(&mut self) {
        // Bounded, so that a flood neither keeps init here nor evicts a connection of this round.
        for _ in 0..MAX_UNAUTHENTICATED {
            let Ok((stream, _)) = self.listener.accept() else {
                return;
            };
            let is_unauthenticated = |c: &Connection| c.auth_deadline().is_some();
            let unauthenticated = self.connections.iter().filter(|c| is_unauthenticated(c));
            if unauthenticated.count() >= MAX_UNAUTHENTICATED
                && let Some(oldest) = self.connections.iter().position(is_unauthenticated)
            {
                self.connections.remove(oldest);
            }
            if self.connections.len() < MAX_CONNECTIONS + MAX_UNAUTHENTICATED
                && let Ok(connection) = Connection::accept(stream)
            {
                self.connections.push(connection);
            }
        }
    }

    fn log_abandoned_output(&mut self) {
        let (scratch, log) = (&mut self.scratch, &mut self.log);
        self.abandoned.retain(|stream| {
            for _ in 0..MAX_READS {
                match sys::read(stream.fd.as_raw_fd(), scratch) {
                    Ok(0) => return false,
                    Ok(n) => log.push(&stream.job, stream.stderr, None, &scratch[..n]),
                    Err(_) => return true,
                }
            }
            true
        });
    }

    /// Returns the oldest output that attached connections have not received yet.
    fn find_needed_offsets(&self, job: &str) -> NeededOffsets {
        let attachments = || {
            let all = self.connections.iter();
            all.filter_map(|c| c.attachment.as_ref())
                .filter(|a| a.job == job)
        };
        NeededOffsets {
            stdout: attachments().map(|a| a.stdout_at).min(),
            stderr: attachments().map(|a| a.stderr_at).min(),
        }
    }

    /// Moves input and output of all jobs, and ends jobs that are out of time.
    fn advance_jobs(&mut self) {
        let now = Instant::now();
        let mut i = 0;
        while i < self.jobs.len() {
            if self.check_start(i) {
                continue;
            }
            let needed = self.find_needed_offsets(&self.jobs[i].id);
            let job = &mut self.jobs[i];
            if job.is_running() && !job.awaits_pid() && job.signal_at.is_some_and(|t| t <= now) {
                job.signal_timeout();
            }
            job.note_hold(needed, now);
            job.move_data(needed, &mut self.scratch, &mut self.log);
            job.note_hold(needed, now);
            if matches!(job.phase, Phase::Finished(_)) {
                self.abandoned.extend(job.take_outputs());
            }
            i += 1;
        }
    }

    fn serve_requests(&mut self) {
        for i in 0..self.connections.len() {
            self.connections[i].held_back = false;
            while !self.connections[i].dead {
                if !self.may_read(i) {
                    self.connections[i].held_back = true;
                    break;
                }
                let was_attached = self.connections[i].attachment.is_some();
                self.connections[i].receive(&mut self.scratch);
                let Some(request) = self.connections[i].next_request(&self.key) else {
                    self.connections[i].dead |= self.connections[i].closed;
                    break;
                };
                match self.answer(request, was_attached, i) {
                    Reply::Event(event) => self.connections[i].send(&event),
                    Reply::Attach(attachment) => self.connections[i].attachment = Some(attachment),
                    Reply::None => {}
                }
            }
        }
    }

    /// Returns whether requests may be read. They wait while answers wait to be sent, and while the
    /// attached job does not read its input.
    fn may_read(&self, index: usize) -> bool {
        let connection = &self.connections[index];
        let job = self.find_attached_job(connection);
        connection.accepts_requests() && job.is_none_or(|j| j.stdin.backlog() < MAX_INPUT_BACKLOG)
    }

    fn find_attached_job(&self, connection: &Connection) -> Option<&Job> {
        let attachment = connection.attachment.as_ref()?;
        self.jobs.iter().find(|j| j.id == attachment.job)
    }

    fn find_job(&self, id: &str) -> Option<usize> {
        self.jobs.iter().position(|j| j.id == id)
    }

    fn answer(&mut self, request: Request, was_attached: bool, connection: usize) -> Reply {
        match request {
            Request::Ping => Reply::Event(Event::Pong {
                version: env!("CARGO_PKG_VERSION").into(),
            }),
            Request::List => Reply::Event(Event::Jobs(self.jobs.iter().map(Job::info).collect())),
            Request::Spawn(_) | Request::Attach { .. } if was_attached => refuse(
                ErrorKind::Invalid,
                "this connection is already attached to a job; open another one",
            ),
            Request::Spawn(request) => self.spawn_or_attach(request),
            Request::Attach {
                job,
                stdout_from,
                stderr_from,
            } => self.attach(job, stdout_from, stderr_from),
            Request::Stdin { .. } | Request::StdinClose | Request::Resize { .. } => {
                let attachment = self.connections[connection].attachment.as_ref();
                match attachment.and_then(|a| self.find_job(&a.job)) {
                    Some(index) => self.control_job(index, &request),
                    // The job has just ended, which its client cannot know yet.
                    None => Reply::None,
                }
            }
            Request::Signal { job, signal, scope } => self.signal_job(&job, signal, scope),
            Request::Forget { job } => self.forget_job(&job),
            Request::ReadLog { after_us } => Reply::Event(Event::Log(self.log.read(after_us))),
            Request::Describe { job } => match self.find_job(&job) {
                Some(index) => Reply::Event(Event::Job(self.jobs[index].describe())),
                None => refuse(ErrorKind::NotFound, format!("no job {job:?}")),
            },
            Request::CountPause { ms } => {
                let pause = Duration::from_millis(ms);
                self.jobs.iter_mut().for_each(|job| job.count_pause(pause));
                self.longest_freeze.remove(pause);
                Reply::Event(Event::Done)
            }
            Request::ReadFreezes { job } => self.tell_time_of_job(&job, Job::sum_up_freezes),
            Request::ReadLongestHold { job } => self.tell_time_of_job(&job, Job::read_longest_hold),
            Request::ReadLongestFreeze => tell_time(self.longest_freeze.read()),
            Request::ForgetFreezes => {
                self.longest_freeze = LongestFreeze::default();
                Reply::Event(Event::Done)
            }
        }
    }

    fn tell_time_of_job(&self, id: &str, read: fn(&Job) -> Duration) -> Reply {
        match self.find_job(id) {
            Some(index) => tell_time(read(&self.jobs[index])),
            None => refuse(ErrorKind::NotFound, format!("no job {id:?}")),
        }
    }

    /// Returns whether a process of the user lives, or has ended since init's last wait began.
    fn has_programs(&self) -> bool {
        let is_of_tool = |pid| {
            let mut tools = self.jobs.iter().filter(|job| job.is_tool());
            tools.any(|job| job.pid == pid || job.parent == Some(pid))
        };
        sys::list_other_pids().any(|pid| !is_of_tool(pid))
    }

    fn spawn_or_attach(&mut self, request: SpawnRequest) -> Reply {
        let digest = request.digest(&self.key);
        let existing = self.jobs.iter().find(|j| j.id == request.job);
        if existing.is_some_and(|j| j.digest != digest) {
            return refuse(
                ErrorKind::Conflict,
                format!("job {:?} runs or ran another command", request.job),
            );
        }
        let new = existing.is_none();
        if new {
            if self.jobs.len() >= MAX_JOBS {
                return refuse(
                    ErrorKind::TooMany,
                    format!("init keeps {MAX_JOBS} jobs already; forget ended ones"),
                );
            }
            if is_service(&request.env) {
                passed_signals::collect_signals();
            }
            match spawn::spawn(&request, &self.defaults) {
                Ok(spawned) => self.jobs.push(Job::new(&request, digest, spawned)),
                Err(refusal) => return refuse(refusal.kind, refusal.text),
            }
        }
        Reply::Attach(Attachment {
            job: request.job,
            stdout_at: 0,
            stderr_at: 0,
            announced: false,
            new,
        })
    }

    fn attach(&self, id: String, stdout_from: u64, stderr_from: u64) -> Reply {
        let Some(index) = self.find_job(&id) else {
            return refuse(ErrorKind::NotFound, format!("no job {id:?}"));
        };
        let job = &self.jobs[index];
        if stdout_from > job.stdout.kept.end() || stderr_from > job.stderr.kept.end() {
            return refuse(ErrorKind::Invalid, "an offset is beyond the job's output");
        }
        Reply::Attach(Attachment {
            job: id,
            stdout_at: stdout_from,
            stderr_at: stderr_from,
            announced: false,
            new: false,
        })
    }

    fn control_job(&mut self, index: usize, request: &Request) -> Reply {
        let job = &mut self.jobs[index];
        match request {
            Request::Stdin { offset, data } => {
                if let Err(refusal) = job.stdin.append(*offset, data) {
                    return refuse(refusal.kind, refusal.text);
                }
            }
            Request::StdinClose => job.close_stdin(),
            Request::Resize { cols, rows } => match job.stdout.fd.as_ref().filter(|_| job.tty) {
                Some(fd) => {
                    if let Err(e) = sys::resize_pty(fd, *cols, *rows) {
                        return refuse(
                            ErrorKind::Invalid,
                            format!("cannot resize the terminal to {cols}x{rows}: {e}"),
                        );
                    }
                }
                None => return refuse(ErrorKind::Invalid, "the job has no terminal"),
            },
            _ => {}
        }
        Reply::None
    }

    fn signal_job(&mut self, id: &str, signal: i32, scope: SignalScope) -> Reply {
        let Some(index) = self.find_job(id) else {
            return refuse(ErrorKind::NotFound, format!("no job {id:?}"));
        };
        if !self.jobs[index].is_running() {
            return refuse(ErrorKind::NotRunning, format!("job {id:?} has ended"));
        }
        if !(1..=sys::MAX_SIGNAL).contains(&signal) {
            return refuse(ErrorKind::Invalid, format!("{signal} is not a signal"));
        }
        let job = &mut self.jobs[index];
        let pid = job.pid;
        // The pid of a lingering job is free once its session is empty.
        let is_reused = !job.is_alive() && sys::kill(pid, 0).is_ok();
        if matches!(signal, libc::SIGKILL | libc::SIGTERM) {
            job.dismiss();
        }
        let sent = match scope {
            _ if is_reused => Ok(()),
            SignalScope::Process => sys::kill(pid, signal),
            SignalScope::Group => sys::kill(-pid, signal),
            SignalScope::Session => {
                sys::kill_session(pid, signal);
                Ok(())
            }
        };
        if signal == libc::SIGKILL {
            job.kill_parent();
        }
        match sent {
            Ok(()) => Reply::Event(Event::Done),
            Err(e) => refuse(
                ErrorKind::NotRunning,
                format!("cannot send signal {signal} to job {id:?}: {e}"),
            ),
        }
    }

    fn forget_job(&mut self, id: &str) -> Reply {
        let Some(index) = self.find_job(id) else {
            return Reply::Event(Event::Done);
        };
        if !matches!(self.jobs[index].phase, Phase::Finished(_)) {
            return refuse(ErrorKind::Invalid, format!("job {id:?} has not ended"));
        }
        let mut job = self.jobs.remove(index);
        self.abandoned.extend(job.take_outputs());
        self.log.forget_job(id);
        self.detach_all(id, ErrorKind::NotFound, "the job was forgotten");
        Reply::Event(Event::Done)
    }

    fn send_job_events(&mut self) {
        for connection in &mut self.connections {
            let job = connection
                .attachment
                .as_ref()
                .and_then(|a| self.jobs.iter().find(|j| j.id == a.job));
            // Flush before queueing. If a flush emptied a full queue afterwards, nothing would wake
            // init to refill it.
            connection.flush();
            if let Some(job) = job {
                connection.send_job_events(job);
            }
        }
    }

    /// Limits the memory for output, because every process image contains it.
    fn limit_kept_output(&mut self) {
        let mut kept: usize = self
            .jobs
            .iter()
            .map(|j| j.stdout.kept.len() + j.stderr.kept.len())
            .sum();
        while kept > MAX_KEPT_OUTPUT {
            let Some(largest) = self.find_largest_spare_output() else {
                return;
            };
            let job = &mut self.jobs[largest.job];
            let buffer = if largest.stderr {
                &mut job.stderr.kept
            } else {
                &mut job.stdout.kept
            };
            let dropped = largest.spare_bytes.div_ceil(2);
            buffer.drop_front(dropped);
            buffer.shrink();
            kept -= dropped;
        }
    }

    /// Finds the stream with the most bytes that no attached connection needs.
    fn find_largest_spare_output(&self) -> Option<SpareOutput> {
        let mut largest: Option<SpareOutput> = None;
        for (index, job) in self.jobs.iter().enumerate() {
            let needed = self.find_needed_offsets(&job.id);
            for (buffer, needed_from, stderr) in [
                (&job.stdout.kept, needed.stdout, false),
                (&job.stderr.kept, needed.stderr, true),
            ] {
                let needed_from = needed_from.unwrap_or(buffer.end());
                let spare = needed_from.saturating_sub(buffer.start());
                let spare_bytes = usize::try_from(spare)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                if spare_bytes > largest.as_ref().map_or(0, |l| l.spare_bytes) {
                    largest = Some(SpareOutput {
                        job: index,
                        stderr,
                        spare_bytes,
                    });
                }
            }
        }
        largest
    }

    fn wait_for_work(&mut self) -> io::Result<()> {
        let mut work = self.list_awaited_work();
        let timeout = if work.is_pending {
            Some(Duration::ZERO)
        } else {
            self.next_deadline()
                .map(|t| t.saturating_duration_since(Instant::now()) + Duration::from_millis(1))
        };
        let slept = sys::wait_ready(&mut work.fds, timeout.or(Some(LONGEST_WAIT)))?;
        let freeze = self.freezes.read(slept);
        if freeze >= freezes::LONG && self.has_programs() {
            self.longest_freeze.add(freeze);
        }
        for job in self.jobs.iter_mut().filter(|job| job.is_running()) {
            job.discount_freeze(freeze);
        }
        // While a connection is not read, only a TCP reset shows that its peer has left. The
        // listener is the first descriptor, the connections follow.
        for (i, fd) in (0..self.connections.len()).zip(&work.fds[1..]) {
            let has_left = fd.revents & (libc::POLLERR | libc::POLLHUP) != 0;
            if has_left && (self.connections[i].closed || !self.may_read(i)) {
                self.connections[i].dead = true;
            }
        }
        Ok(())
    }

    fn list_awaited_work(&self) -> AwaitedWork {
        let mut work = AwaitedWork::default();
        work.watch(self.listener.as_raw_fd(), libc::POLLIN);
        for (i, connection) in self.connections.iter().enumerate() {
            let may_read = self.may_read(i);
            work.is_pending |= may_read && connection.held_back;
            let mut events = if may_read && !connection.closed {
                libc::POLLIN
            } else {
                0
            };
            if connection.unsent() > 0 {
                events |= libc::POLLOUT;
            }
            work.watch(connection.stream.as_raw_fd(), events);
        }
        for job in &self.jobs {
            let needed = self.find_needed_offsets(&job.id);
            if let Some(report) = &job.start_report {
                work.watch(report.as_raw_fd(), libc::POLLIN);
            }
            if !matches!(job.phase, Phase::Finished(_)) {
                for (output, needed_from) in
                    [(&job.stdout, needed.stdout), (&job.stderr, needed.stderr)]
                {
                    // `ppoll` reports a hang-up always, so watch only streams that may be read now.
                    let may_read = output.readable_bytes(needed_from) > 0;
                    if let Some(fd) = output.fd.as_ref().filter(|_| may_read) {
                        work.watch(fd.as_raw_fd(), libc::POLLIN);
                        // An ended job may need a read that finds nothing, which no event prompts.
                        work.is_pending |= !job.is_running();
                    }
                }
            }
            if let Some(fd) = job.stdin.fd.as_ref().filter(|_| job.stdin.backlog() > 0) {
                work.watch(fd.as_raw_fd(), libc::POLLOUT);
            }
        }
        for stream in &self.abandoned {
            work.watch(stream.fd.as_raw_fd(), libc::POLLIN);
        }
        work
    }

    /// Returns when the next job needs init, or the next connection must be authenticated.
    fn next_deadline(&self) -> Option<Instant> {
        let signals = self.jobs.iter().filter_map(Job::find_deadline);
        let handshakes = self
            .connections
            .iter()
            .filter_map(Connection::auth_deadline);
        signals.chain(handshakes).min()
    }
}

/// Kept output of one stream that can be dropped.
struct SpareOutput {
    /// The index of the job.
    job: usize,
    stderr: bool,
    spare_bytes: usize,
}

/// The descriptors to wait for.
#[derive(Default)]
struct AwaitedWork {
    fds: Vec<libc::pollfd>,
    /// Whether there is work now that no descriptor reports.
    is_pending: bool,
}

impl AwaitedWork {
    fn watch(&mut self, fd: RawFd, events: i16) {
        self.fds.push(libc::pollfd {
            fd,
            events,
            revents: 0,
        });
    }
}
