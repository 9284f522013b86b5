//! The host's side of protocol version 1, for running sandboxes of release 1415aa3. `init_client`
//! of `scheduler/runtime` uses it if init greets with that version.
//!
//! A message is a tag byte and its fields. Numbers are little-endian, byte strings and lists begin
//! with a `u32` length, and an optional field with a flag byte.

use crate::MAX_JOBS;
use crate::message::{ErrorKind, Event, ExitStatus, JobInfo, Request, SignalScope, SpawnRequest};
use crate::wire::Message;

/// Encodes a request. Returns `None` if version 1 lacks it.
pub fn encode_request(request: &Request) -> Option<Vec<u8>> {
    let fields = match request {
        Request::Ping => vec![vec![0]],
        Request::Spawn(spawn) => vec![vec![1], encode_spawn(spawn)],
        Request::Attach {
            job,
            stdout_from,
            stderr_from,
        } => {
            let offsets = [stdout_from, stderr_from].map(|offset| offset.to_le_bytes());
            vec![vec![2], encode_bytes(job), offsets.concat()]
        }
        Request::Stdin { offset, data } => {
            vec![vec![3], offset.to_le_bytes().into(), encode_bytes(data)]
        }
        Request::StdinClose => vec![vec![4]],
        Request::Resize { cols, rows } => vec![vec![5], encode_size((*cols, *rows))],
        Request::Signal { job, signal, scope } => {
            let scope = match scope {
                SignalScope::Process => 0,
                SignalScope::Group => 1,
                SignalScope::Session => 2,
            };
            let signal = signal.to_le_bytes().into();
            vec![vec![6], encode_bytes(job), signal, vec![scope]]
        }
        Request::List => vec![vec![7]],
        Request::Forget { job } => vec![vec![8], encode_bytes(job)],
        Request::Describe { .. }
        | Request::ReadLog { .. }
        | Request::CountPause { .. }
        | Request::ReadFreezes { .. }
        | Request::ReadLongestFreeze
        | Request::ForgetFreezes
        | Request::ReadLongestHold { .. } => return None,
    };
    Some(fields.concat())
}

fn encode_spawn(spawn: &SpawnRequest) -> Vec<u8> {
    let fields = [
        encode_bytes(&spawn.job),
        encode_list(&spawn.argv),
        encode_list(&spawn.env),
        encode_option(spawn.cwd.as_ref().map(encode_bytes)),
        encode_option(spawn.user.as_ref().map(encode_bytes)),
        encode_option(spawn.tty.map(encode_size)),
        vec![spawn.stdin.into()],
        encode_option(spawn.timeout_ms.map(|ms| ms.to_le_bytes().into())),
    ];
    fields.concat()
}

fn encode_bytes(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

fn encode_list(list: &[Vec<u8>]) -> Vec<u8> {
    let count = (list.len() as u32).to_le_bytes().into_iter();
    count.chain(list.iter().flat_map(encode_bytes)).collect()
}

fn encode_option(field: Option<Vec<u8>>) -> Vec<u8> {
    [vec![field.is_some().into()], field.unwrap_or_default()].concat()
}

fn encode_size((cols, rows): (u16, u16)) -> Vec<u8> {
    [cols.to_le_bytes(), rows.to_le_bytes()].concat()
}

/// Decodes and validates an event. Returns `None` if it is malformed.
pub fn decode_event(bytes: &[u8]) -> Option<Event> {
    let mut fields = Fields(bytes);
    let event = fields.read_event()?;
    (fields.0.is_empty() && event.validate().is_ok()).then_some(event)
}

/// The unread part of a message.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn read_event(&mut self) -> Option<Event> {
        Some(match self.read_array()? {
            [0] => Event::Pong {
                version: self.read_text()?,
            },
            [1] => Event::Started {
                pid: self.read_u32()?,
                new: self.read_flag()?,
                stdin_received: self.read_u64()?,
            },
            [2] => Event::Stdout {
                offset: self.read_u64()?,
                data: self.read_bytes()?,
            },
            [3] => Event::Stderr {
                offset: self.read_u64()?,
                data: self.read_bytes()?,
            },
            [4] => Event::Lost {
                stderr: self.read_flag()?,
                from: self.read_u64()?,
                to: self.read_u64()?,
            },
            [5] => Event::Exited {
                status: self.read_status()?,
                timed_out: self.read_flag()?,
                stdout_len: self.read_u64()?,
                stderr_len: self.read_u64()?,
            },
            [6] => {
                let count = self.read_u32().filter(|n| *n as usize <= MAX_JOBS)?;
                Event::Jobs((0..count).map(|_| self.read_job()).collect::<Option<_>>()?)
            }
            [7] => Event::Done,
            [8] => Event::Error {
                kind: self.read_error_kind()?,
                text: self.read_text()?,
            },
            _ => return None,
        })
    }

    fn read_job(&mut self) -> Option<JobInfo> {
        let (job, pid, tty) = (self.read_text()?, self.read_u32()?, self.read_flag()?);
        let status = if self.read_flag()? {
            Some(self.read_status()?)
        } else {
            None
        };
        Some(JobInfo {
            job,
            pid,
            tty,
            status,
        })
    }

    fn read_status(&mut self) -> Option<ExitStatus> {
        let (is_signal, number) = (self.read_flag()?, self.read_u32()? as i32);
        Some(if is_signal {
            ExitStatus::Signal(number)
        } else {
            ExitStatus::Code(number)
        })
    }

    fn read_error_kind(&mut self) -> Option<ErrorKind> {
        use ErrorKind::*;
        let [tag] = self.read_array()?;
        let kinds = [Invalid, NotFound, NotRunning, SpawnFailed, TooMany];
        kinds.get(usize::from(tag)).copied()
    }

    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    fn read_flag(&mut self) -> Option<bool> {
        let [flag] = self.read_array()?;
        (flag <= 1).then_some(flag == 1)
    }

    fn read_u32(&mut self) -> Option<u32> {
        self.read_array().map(u32::from_le_bytes)
    }

    fn read_u64(&mut self) -> Option<u64> {
        self.read_array().map(u64::from_le_bytes)
    }

    fn read_bytes(&mut self) -> Option<Vec<u8>> {
        let len = self.read_u32()? as usize;
        self.0.split_off(..len).map(Vec::from)
    }

    fn read_text(&mut self) -> Option<String> {
        String::from_utf8(self.read_bytes()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spawn_has_the_layout_of_the_release() {
        let spawn = Request::Spawn(SpawnRequest {
            job: "k".into(),
            argv: vec![b"ls".into()],
            tty: Some((80, 24)),
            ..SpawnRequest::default()
        });
        let expected = b"\x01\x01\0\0\0k\x01\0\0\0\x02\0\0\0ls\0\0\0\0\0\0\x01P\0\x18\0\0\0";
        assert_eq!(encode_request(&spawn).as_deref(), Some(&expected[..]));
    }

    #[test]
    fn event_that_is_cut_or_followed_by_bytes_is_refused() {
        let jobs = b"\x06\x01\0\0\0\x01\0\0\0k\x07\0\0\0\0\x01\x01\x09\0\0\0";
        let killed = JobInfo {
            job: "k".into(),
            pid: 7,
            tty: false,
            status: Some(ExitStatus::Signal(9)),
        };
        assert_eq!(decode_event(jobs), Some(Event::Jobs(vec![killed])));
        assert!((0..jobs.len()).all(|len| decode_event(&jobs[..len]).is_none()));
        assert_eq!(decode_event(&[&jobs[..], b"\0"].concat()), None);
    }
}
