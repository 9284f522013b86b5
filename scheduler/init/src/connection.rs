//! One connection to init: its handshake, its buffers and the events of its job. `server` drives
//! it. The peer is the host, or any process inside the sandbox.

use crate::job::{Job, Phase};
use crate::sys;
use std::io::{ErrorKind as Io, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use tidepool_init::auth::{CLIENT_PROOF, Handshake, Key, Seal};
use tidepool_init::message::{ErrorKind, Event, Request};
use tidepool_init::wire::Message;
use tidepool_init::{MAX_DATA, MAX_FRAME};

/// Time limit of the handshake.
const AUTH_TIME: Duration = Duration::from_secs(5);
/// Unsent bytes beyond which job output is held back.
const MAX_UNSENT_OUTPUT: usize = 256 * 1024;
/// Unsent bytes beyond which requests are held back. Each answer may be as large as a frame.
const MAX_UNSENT: usize = 4 * MAX_FRAME;

enum Auth {
    Pending { nonce: [u8; 32], deadline: Instant },
    Done { receive: Seal, send: Seal },
}

/// The job that a connection follows, and how far it has received its output.
pub(crate) struct Attachment {
    pub(crate) job: String,
    pub(crate) stdout_at: u64,
    pub(crate) stderr_at: u64,
    /// Whether [`Event::Started`] has been sent.
    pub(crate) announced: bool,
    /// Whether this connection started the job.
    pub(crate) new: bool,
}

pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
    auth: Auth,
    input: Vec<u8>,
    output: Vec<u8>,
    /// The number of bytes at the start of `output` that are already written.
    sent: usize,
    pub(crate) attachment: Option<Attachment>,
    /// The peer sends no more. Requests that it sent before are still answered.
    pub(crate) closed: bool,
    /// `input` may contain requests that could not be answered yet.
    pub(crate) held_back: bool,
    /// The connection has failed or is over, and the server drops it.
    pub(crate) dead: bool,
}

impl Connection {
    /// Accepts a connection and starts the handshake.
    pub(crate) fn accept(stream: TcpStream) -> std::io::Result<Self> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let nonce = sys::random()?;
        Ok(Self {
            stream,
            auth: Auth::Pending {
                nonce,
                deadline: Instant::now() + AUTH_TIME,
            },
            input: Vec::new(),
            output: Handshake::server_hello(&nonce).to_vec(),
            sent: 0,
            attachment: None,
            closed: false,
            held_back: false,
            dead: false,
        })
    }

    /// Returns when the handshake must be complete; nothing once it is.
    pub(crate) fn auth_deadline(&self) -> Option<Instant> {
        match self.auth {
            Auth::Pending { deadline, .. } => Some(deadline),
            Auth::Done { .. } => None,
        }
    }

    /// Returns the number of unsent bytes.
    pub(crate) fn unsent(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Returns whether there is space for more answers.
    pub(crate) fn accepts_requests(&self) -> bool {
        self.unsent() < MAX_UNSENT
    }

    /// Reads available bytes, until the input holds a whole frame.
    pub(crate) fn receive(&mut self, scratch: &mut [u8]) {
        let limit = match self.auth {
            Auth::Pending { .. } => CLIENT_PROOF,
            // `MAX_DATA` is only a margin here. It leaves room for a frame's header and tag.
            Auth::Done { .. } => MAX_FRAME + MAX_DATA,
        };
        while self.input.len() < limit && !self.closed && !self.has_frame() {
            let want = scratch.len().min(limit - self.input.len());
            match self.stream.read(&mut scratch[..want]) {
                Ok(0) => self.closed = true,
                Ok(n) => self.input.extend_from_slice(&scratch[..n]),
                Err(e) if e.kind() == Io::WouldBlock => return,
                Err(e) if e.kind() == Io::Interrupted => {}
                Err(_) => return self.dead = true,
            }
            // Check the proof before reading frames.
            if self.auth_deadline().is_some() {
                return;
            }
        }
    }

    fn has_frame(&self) -> bool {
        self.auth_deadline().is_none()
            && self
                .input
                .split_first_chunk()
                .is_some_and(|(header, body)| {
                    Seal::payload_len(*header).is_ok_and(|len| body.len() >= Seal::body_len(len))
                })
    }

    /// Returns the next complete request. A forged proof or frame ends the connection.
    pub(crate) fn next_request(&mut self, key: &Key) -> Option<Request> {
        if let Auth::Pending { nonce, .. } = &self.auth {
            let proof = self.input.first_chunk::<CLIENT_PROOF>()?;
            let Ok((handshake, answer)) = Handshake::check_client(key, *nonce, proof) else {
                self.dead = true;
                return None;
            };
            self.input.clear();
            self.output.extend_from_slice(&answer);
            let (receive, send) = handshake.seals(key);
            self.auth = Auth::Done { receive, send };
        }
        // Goes on after a request that cannot be decoded: others may wait behind it.
        while let Auth::Done { receive, .. } = &mut self.auth {
            let frame = receive.take_frame(&mut self.input);
            self.dead |= frame.is_err();
            match Request::decode(&frame.ok()??) {
                Ok(request) => return Some(request),
                Err(e) => self.send_error(ErrorKind::Invalid, &e.to_string()),
            }
        }
        None
    }

    pub(crate) fn send(&mut self, event: &Event) {
        let Auth::Done { send, .. } = &mut self.auth else {
            return;
        };
        if self.sent > MAX_UNSENT_OUTPUT {
            self.output.drain(..self.sent);
            self.sent = 0;
        }
        if send.seal(&event.encode(), &mut self.output).is_err() {
            self.dead = true;
        }
    }

    pub(crate) fn send_error(&mut self, kind: ErrorKind, text: &str) {
        self.send(&Event::build_error(kind, text));
    }

    /// Sends new events of the attached job, as far as the peer receives them.
    pub(crate) fn send_job_events(&mut self, job: &Job) {
        while self.attachment.is_some() && !self.dead {
            self.queue_job_events(job);
            if self.unsent() == 0 {
                return;
            }
            self.flush();
            if self.unsent() > 0 {
                return;
            }
        }
    }

    fn queue_job_events(&mut self, job: &Job) {
        let Some(mut attachment) = self.attachment.take() else {
            return;
        };
        if job.phase == Phase::Starting {
            self.attachment = Some(attachment);
            return;
        }
        if !attachment.announced {
            attachment.announced = true;
            let (pid, stdin_received) = (job.pid.unsigned_abs(), job.stdin.received());
            self.send(&Event::Started {
                pid,
                new: attachment.new,
                stdin_received,
            });
        }
        self.queue_output(job, &mut attachment);
        let (stdout_len, stderr_len) = (job.stdout.kept.end(), job.stderr.kept.end());
        match job.phase {
            Phase::Finished(status)
                if attachment.stdout_at >= stdout_len && attachment.stderr_at >= stderr_len =>
            {
                self.send(&Event::Exited {
                    status,
                    timed_out: job.timed_out,
                    stdout_len,
                    stderr_len,
                });
            }
            _ => self.attachment = Some(attachment),
        }
    }

    /// Queues output in the order in which init has read it.
    fn queue_output(&mut self, job: &Job, attachment: &mut Attachment) {
        let kept = [&job.stdout.kept, &job.stderr.kept];
        let mut at = [attachment.stdout_at, attachment.stderr_at];
        for (stream, stderr) in [(0, false), (1, true)] {
            let (from, to) = (at[stream], kept[stream].start());
            if from < to {
                self.send(&Event::Lost { stderr, from, to });
                at[stream] = to;
            }
        }
        let lengths = kept.map(|own| own.end());
        while self.unsent() < MAX_UNSENT_OUTPUT
            && let Some((stderr, bytes)) = job.order.choose_next(at, lengths)
        {
            let (stream, most) = (usize::from(stderr), bytes.min(MAX_DATA as u64));
            let (offset, data) = (at[stream], kept[stream].read(at[stream], most as usize));
            at[stream] += data.len() as u64;
            self.send(&match stderr {
                false => Event::Stdout { offset, data },
                true => Event::Stderr { offset, data },
            });
        }
        [attachment.stdout_at, attachment.stderr_at] = at;
    }

    /// Sends unsent bytes, as far as the peer receives them.
    pub(crate) fn flush(&mut self) {
        while self.unsent() > 0 {
            match self.stream.write(&self.output[self.sent..]) {
                Ok(n) => self.sent += n,
                Err(e) if e.kind() == Io::WouldBlock => return,
                Err(e) if e.kind() == Io::Interrupted => {}
                Err(_) => return self.dead = true,
            }
        }
        // An attached connection keeps the buffer for more output, because new pages are slow.
        self.output.clear();
        if self.attachment.is_none() {
            self.output.shrink_to_fit();
        }
        self.sent = 0;
    }
}
