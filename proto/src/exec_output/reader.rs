//! Turns the answers for one command into the output to show. The command line and the E2B gateway
//! use this.
//!
//! They cannot take output back. So each stream goes on as long as the new output repeats it, also
//! after a `started` that voids it, and begins again only if its own bytes differ.

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};

use super::describe_second_run;
use super::stream::{Piece, StreamProgress};
use crate::api::{ApiError, ExecEvent, JobInfo, OutputStream, TurnInfo};
use crate::turn::ExitStatus;

/// An event of a command, without repetitions.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadEvent {
    /// Comes again if the command runs anew, or if its recorded result follows.
    Started {
        pid: Option<u32>,
        replayed: bool,
    },
    Output(OutputStream, Vec<u8>),
    /// Bytes are missing before the next output.
    Gap,
    /// The earlier output of the stream is not that of the command's present run, which follows.
    Changed {
        stream: OutputStream,
        /// The earlier output ends within a line.
        has_open_line: bool,
    },
    Exit {
        status: ExitStatus,
        turn: Box<TurnInfo>,
        /// The reader or the journal lacks output.
        truncated: bool,
        output_changed: bool,
    },
    Error(ApiError),
}

/// Follows the output of a command through all its answers.
#[derive(Debug, Default)]
pub struct OutputReader {
    streams: [StreamProgress; 2],
    has_started: bool,
    has_run_again: bool,
    has_changed: bool,
    is_truncated: bool,
}

impl OutputReader {
    /// Skips the start of a running command, and all that it has printed so far.
    pub fn after(job: &JobInfo) -> Self {
        Self {
            streams: [job.stdout_bytes, job.stderr_bytes].map(StreamProgress::starting_at),
            has_started: true,
            ..Self::default()
        }
    }

    /// Takes an event of an answer, and returns the news in it.
    pub fn read(&mut self, event: ExecEvent) -> Result<Vec<ReadEvent>, DecodeError> {
        Ok(match event {
            ExecEvent::Started {
                replayed,
                resumed,
                output_changed,
                pid,
                ..
            } => {
                self.streams.iter_mut().for_each(StreamProgress::rewind);
                let goes_on = self.has_started && (resumed || output_changed);
                self.has_run_again |= self.has_started && !resumed && !replayed;
                self.has_started = true;
                Vec::from_iter((!goes_on).then_some(ReadEvent::Started { pid, replayed }))
            }
            ExecEvent::Stdout { data, offset } => {
                self.read_output(OutputStream::Stdout, offset, STANDARD.decode(data)?)
            }
            ExecEvent::Stderr { data, offset } => {
                self.read_output(OutputStream::Stderr, offset, STANDARD.decode(data)?)
            }
            ExecEvent::Exit {
                status,
                mut turn,
                truncated,
                output_changed,
            } => {
                let mut events = Vec::new();
                for stream in OutputStream::BOTH {
                    if self.streams[stream as usize].is_behind() {
                        events.extend(self.restart_stream(stream));
                    }
                }
                if let Some(incident) = describe_second_run(self.has_run_again, self.has_changed) {
                    turn.add_incident(incident);
                }
                events.push(ReadEvent::Exit {
                    status,
                    turn,
                    truncated: truncated || self.is_truncated,
                    output_changed: output_changed || self.has_changed,
                });
                events
            }
            ExecEvent::Error { error } => vec![ReadEvent::Error(error)],
        })
    }

    fn read_output(
        &mut self,
        stream: OutputStream,
        offset: Option<u64>,
        mut bytes: Vec<u8>,
    ) -> Vec<ReadEvent> {
        let (progress, mut events) = (&mut self.streams[stream as usize], Vec::new());
        match progress.take(offset, &bytes) {
            Piece::Differs => return self.restart_stream(stream),
            Piece::Continues { known } => drop(bytes.drain(..known)),
            Piece::FollowsGap => {
                self.is_truncated = true;
                events.push(ReadEvent::Gap);
            }
        }
        if !progress.is_behind() {
            progress.drop_held();
        }
        events.extend((!bytes.is_empty()).then_some(ReadEvent::Output(stream, bytes)));
        events
    }

    fn restart_stream(&mut self, stream: OutputStream) -> Vec<ReadEvent> {
        let progress = &mut self.streams[stream as usize];
        let mut events = vec![ReadEvent::Changed {
            stream,
            has_open_line: progress.ends_within_line(),
        }];
        let held = progress.restart();
        self.has_changed = true;
        self.is_truncated |= held.offset > 0;
        events.extend(
            held.split()
                .map(|(_, bytes)| ReadEvent::Output(stream, bytes.to_vec())),
        );
        events
    }
}
