//! Decides how an interrupted call goes on. It sees the process only through [`ProcessView`].

use super::call::{Buffer, Call, Direction, Family, Timeout};
use super::stub::{Frame, Step};
use std::io;
use std::time::Duration;

/// The most bytes that the kernel moves in one call.
const MAX_TRANSFER: u64 = 0x7fff_f000;
const MAX_VECTOR: u64 = 1024;
const MMSGHDR_WORDS: u64 = 8;
const IO_EVENT_BYTES: u64 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Pipe,
    Terminal,
    UnixStream,
    InternetStream,
    Datagram,
    /// A device like `/dev/urandom`, which looks for signals after each page.
    Generator,
    Regular,
    /// Also a pipe, terminal or socket that does not block.
    Other,
}

/// The behaviour of a descriptor in one direction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Channel {
    pub(super) kind: FileKind,
    /// The bytes that a read waits for.
    pub(super) minimum: u64,
    pub(super) timeout: Option<Duration>,
}

pub(super) trait ProcessView {
    fn word_bytes(&self) -> u64 {
        8
    }
    fn read_words(&self, address: u64, count: usize) -> io::Result<Vec<u64>>;
    fn describe(&self, fd: u64, direction: Direction) -> io::Result<Channel>;
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Continuation {
    /// The call has its right result.
    Finished,
    /// The same call again.
    Repeat,
    Return(i64),
    Steps(Vec<Step>),
}

pub(super) struct Planner<'a> {
    pub(super) process: &'a dyn ProcessView,
    /// Takes the arguments in memory.
    pub(super) frame: Frame,
    pub(super) call: Call,
    pub(super) done: u64,
    /// The rest of the call's time. If it is unknown, the plan sets it to the whole time.
    pub(super) time_left: Option<Duration>,
}

fn encode_millis(time: Duration) -> u64 {
    time.as_nanos().div_ceil(1_000_000).min(i32::MAX as u128) as u64
}

/// Returns the argument with the flags of a call on a socket.
fn find_flags(call: Call) -> Option<usize> {
    match call.number {
        libc::SYS_sendmsg | libc::SYS_recvmsg => Some(2),
        libc::SYS_sendto | libc::SYS_recvfrom | libc::SYS_sendmmsg | libc::SYS_recvmmsg => Some(3),
        _ => None,
    }
}

fn sum_lengths(vector: &[u64]) -> u64 {
    let lengths = vector.iter().skip(1).step_by(2);
    lengths.fold(0, |sum, len| sum.saturating_add(*len))
}

impl Planner<'_> {
    /// Fails for a call that is cut short and cannot go on.
    pub(super) fn plan(&mut self, family: Family) -> io::Result<Continuation> {
        let (call, done) = (self.call, self.done);
        let [first, second, ..] = call.arguments;
        match family {
            Family::Transfer(direction, buffer) => self.plan_transfer(direction, buffer),
            Family::Copy(target, length) => self.plan_copy(target, length),
            Family::Events => self.plan_events(),
            Family::Random if done < second.min(MAX_TRANSFER) => {
                let rest = call.with(0, first.wrapping_add(done));
                let rest = rest.with(1, second.min(MAX_TRANSFER) - done);
                Ok(Continuation::Steps(vec![Step::Last(rest)]))
            }
            _ if done > 0 => Ok(Continuation::Finished),
            Family::Random | Family::Repeatable(_) => Ok(Continuation::Repeat),
            Family::Sleep(_) if self.is_on_other_clock() => {
                Err(io::Error::other("it sleeps on a clock of processor time"))
            }
            Family::Sleep(timeout) | Family::Wait(timeout) => {
                let shortened = self.shorten(call, timeout)?;
                let as_steps = |call| Continuation::Steps(vec![Step::Last(call)]);
                Ok(shortened.map_or(Continuation::Repeat, as_steps))
            }
            Family::Accept => self.await_channel(first, Direction::Read, vec![Step::Last(call)]),
            Family::Connect => self.await_channel(first, Direction::Write, vec![Step::Last(call)]),
            Family::Resumed => Err(io::Error::other("the end of its wait is unknown")),
        }
    }

    fn is_on_other_clock(&self) -> bool {
        let clock = self.call.arguments[0] as i32;
        self.call.number == libc::SYS_clock_nanosleep
            && (clock < 0 || clock == libc::CLOCK_PROCESS_CPUTIME_ID)
    }

    /// Returns the call with the rest of its time, or nothing if it has no time limit.
    fn shorten(&mut self, call: Call, timeout: Timeout) -> io::Result<Option<Call>> {
        Ok(match timeout {
            Timeout::Millis(index) => u64::try_from(call.arguments[index] as i32).ok().map(|ms| {
                let left = *self.time_left.get_or_insert(Duration::from_millis(ms));
                call.with(index, encode_millis(left).min(ms))
            }),
            Timeout::Timespec(index) if call.arguments[index] == 0 => None,
            Timeout::Timespec(index) => {
                let whole = self.read_timespec(call.arguments[index])?;
                let left = *self.time_left.get_or_insert(whole);
                let timespec = [left.as_secs(), left.subsec_nanos().into()];
                Some(call.with(index, self.frame.push(&timespec)))
            }
        })
    }

    fn read_timespec(&self, address: u64) -> io::Result<Duration> {
        let words = self.process.read_words(address, 2)?;
        Ok(Duration::from_secs(words[0]).saturating_add(Duration::from_nanos(words[1])))
    }

    /// Puts a wait for the rest of a descriptor's time limit before the steps, if it has one.
    fn await_channel(
        &mut self,
        fd: u64,
        direction: Direction,
        mut steps: Vec<Step>,
    ) -> io::Result<Continuation> {
        let channel = self.process.describe(fd, direction)?;
        let Some(whole) = channel.timeout else {
            let is_same = self.done == 0 && steps == [Step::Last(self.call)];
            return Ok(if is_same {
                Continuation::Repeat
            } else {
                Continuation::Steps(steps)
            });
        };
        let left = *self.time_left.get_or_insert(whole);
        let connects = self.call.number == libc::SYS_connect;
        let error = match channel.kind {
            FileKind::Terminal => 0,
            FileKind::InternetStream if connects => libc::EINPROGRESS,
            // `poll` does not wait for room in the queue of a unix listener.
            _ if connects && left.is_zero() => {
                return Ok(Continuation::Return((-libc::EAGAIN).into()));
            }
            _ => libc::EAGAIN,
        };
        let events = match direction {
            Direction::Read => libc::POLLIN,
            Direction::Write => libc::POLLOUT,
        };
        let pollfd = self
            .frame
            .push(&[u64::from(fd as u32) | (events as u64) << 32]);
        let poll = Call {
            number: libc::SYS_poll,
            arguments: [pollfd, 1, encode_millis(left), 0, 0, 0],
        };
        steps.insert(0, Step::Await(poll, (-error).into()));
        Ok(Continuation::Steps(steps))
    }

    fn plan_events(&mut self) -> io::Result<Continuation> {
        let (done, [_, least, most, events, ..]) = (self.done, self.call.arguments);
        if done > 0 && done >= least {
            return Ok(Continuation::Finished);
        }
        let rest = self
            .call
            .with(1, least - done)
            .with(2, most.saturating_sub(done));
        let rest = rest.with(3, events.wrapping_add(done.wrapping_mul(IO_EVENT_BYTES)));
        Ok(match self.shorten(rest, Timeout::Timespec(4))? {
            None if done == 0 => Continuation::Repeat,
            shortened => Continuation::Steps(vec![Step::Last(shortened.unwrap_or(rest))]),
        })
    }

    /// The kernel has advanced the offsets.
    fn plan_copy(&mut self, target: usize, length: usize) -> io::Result<Continuation> {
        let (mut rest, fd) = (self.call, self.call.arguments[target]);
        let kind = self.process.describe(fd, Direction::Write)?.kind;
        let splices = rest.number == libc::SYS_splice;
        if self.done > 0 {
            let goal = rest.arguments[length].min(MAX_TRANSFER);
            // A copy into a pipe ends when the pipe is full, and one out of it when it is empty.
            if self.done >= goal || matches!(kind, FileKind::Pipe | FileKind::Other) {
                return Ok(Continuation::Finished);
            }
            rest.arguments[length] = goal - self.done;
            if splices {
                rest.arguments[5] |= u64::from(libc::SPLICE_F_NONBLOCK);
            }
        } else if splices && kind == FileKind::Pipe {
            return self.await_channel(rest.arguments[0], Direction::Read, vec![Step::Last(rest)]);
        }
        self.await_channel(fd, Direction::Write, vec![Step::Last(rest)])
    }

    fn has_flag(&self, flags: i32) -> bool {
        find_flags(self.call).is_some_and(|index| self.call.arguments[index] as i32 & flags != 0)
    }

    fn plan_transfer(&mut self, direction: Direction, buffer: Buffer) -> io::Result<Continuation> {
        let [fd, _, length, ..] = self.call.arguments;
        let mut steps = vec![Step::Last(self.call)];
        if self.done > 0 {
            let is_whole = buffer == Buffer::Bytes && self.done >= length;
            if is_whole || self.has_flag(libc::MSG_DONTWAIT | libc::MSG_ERRQUEUE) {
                return Ok(Continuation::Finished);
            }
            let channel = self.process.describe(fd, direction)?;
            let rest = match buffer {
                Buffer::Messages => self.list_messages(direction, channel)?,
                _ => self.list_parts(direction, buffer, channel)?,
            };
            if rest.is_empty() {
                return Ok(Continuation::Finished);
            } else if self.has_flag(libc::MSG_PEEK) {
                self.done = 0;
            } else {
                steps = rest;
            }
        }
        self.await_channel(fd, direction, steps)
    }

    /// Returns the bytes that a transfer waits for, if its buffer is large enough.
    fn find_goal(&self, direction: Direction, channel: Channel) -> u64 {
        use FileKind::{Generator, InternetStream, Pipe, Terminal, UnixStream};
        match (direction, channel.kind) {
            (_, Generator) => MAX_TRANSFER,
            (Direction::Write, Pipe | Terminal | UnixStream | InternetStream) => MAX_TRANSFER,
            _ if self.has_flag(libc::MSG_OOB) => 0,
            (_, UnixStream | InternetStream) if self.has_flag(libc::MSG_WAITALL) => MAX_TRANSFER,
            (_, Terminal | UnixStream | InternetStream) => channel.minimum,
            _ => 0,
        }
    }

    /// Lists the calls for the rest of the piece that is begun, and for the pieces after it.
    fn list_parts(
        &mut self,
        direction: Direction,
        buffer: Buffer,
        channel: Channel,
    ) -> io::Result<Vec<Step>> {
        let goal = self.find_goal(direction, channel);
        if self.done >= goal {
            return Ok(Vec::new());
        }
        let ([_, mut address, mut count, ..], mut control) = (self.call.arguments, 0);
        if buffer == Buffer::Message {
            let message = self.process.read_words(address, 5)?;
            (address, count, control) = (message[2], message[3], message[4]);
        }
        let vector = match buffer {
            Buffer::Bytes => vec![address, count],
            _ => self.read_vector(address, count)?,
        };
        let wanted = goal.min(sum_lengths(&vector)).saturating_sub(self.done);
        if wanted == 0 {
            return Ok(Vec::new());
        }
        if control != 0 && direction == Direction::Read && channel.kind == FileKind::UnixStream {
            // The kernel has overwritten the size of the room for descriptors.
            return Err(io::Error::other("it also waits for descriptors"));
        }
        let (mut index, mut offset) = (0, self.done);
        while offset >= vector[2 * index + 1] {
            offset -= vector[2 * index + 1];
            index += 1;
        }
        let start = vector[2 * index].wrapping_add(offset);
        let length = wanted.min(vector[2 * index + 1] - offset);
        let piece = match buffer {
            Buffer::Bytes => [start, length],
            _ => [self.frame.push(&[start, length]), 1],
        };
        let first = self.replace_buffer(direction, buffer, piece);
        if length == wanted {
            return Ok(vec![Step::Last(first)]);
        }
        let next = index as u64 + 1;
        let others = [address.wrapping_add(16 * next), count - next];
        let others = self.replace_buffer(direction, buffer, others);
        Ok(vec![Step::Part(first, length), Step::Last(others)])
    }

    fn read_vector(&self, address: u64, count: u64) -> io::Result<Vec<u64>> {
        self.process
            .read_words(address, 2 * count.min(MAX_VECTOR) as usize)
    }

    /// Returns the call for a later part, which has neither an address nor control messages.
    fn replace_buffer(&mut self, direction: Direction, buffer: Buffer, new: [u64; 2]) -> Call {
        let [address, count] = new;
        let mut call = match buffer {
            Buffer::Message => self
                .call
                .with(1, self.frame.push(&[0, 0, address, count, 0, 0, 0])),
            _ => self.call.with(1, address).with(2, count),
        };
        if let Some(flags) = find_flags(call) {
            call = call.with(4, 0).with(5, 0);
            if direction == Direction::Write {
                // A send that has moved bytes raises no SIGPIPE.
                call.arguments[flags] |= libc::MSG_NOSIGNAL as u64;
                call.arguments[flags] &= !(libc::MSG_FASTOPEN as u64);
            }
        }
        call
    }

    /// Lists the call for the rest of a `sendmmsg` or `recvmmsg`.
    fn list_messages(&self, direction: Direction, channel: Channel) -> io::Result<Vec<Step>> {
        let [_, messages, count, _, timeout, _] = self.call.arguments;
        let size = MMSGHDR_WORDS * self.process.word_bytes();
        let next = messages.wrapping_add(self.done.wrapping_mul(size));
        let last = self.process.read_words(next.wrapping_sub(size), 8)?;
        let whole = sum_lengths(&self.read_vector(last[2], last[3])?);
        if u64::from(last[7] as u32) < whole.min(self.find_goal(direction, channel)) {
            return Err(io::Error::other(
                "it has moved a part of one of several messages",
            ));
        }
        let count = u64::from(count as u32);
        let count = match direction {
            _ if channel.kind == FileKind::Other || self.has_flag(libc::MSG_WAITFORONE) => 0,
            Direction::Write => count.min(MAX_VECTOR),
            Direction::Read if timeout != 0 && self.read_timespec(timeout)?.is_zero() => 0,
            Direction::Read => count,
        };
        let rest = self
            .call
            .with(1, next)
            .with(2, count.saturating_sub(self.done));
        Ok(Vec::from_iter(
            (count > self.done).then_some(Step::Last(rest)),
        ))
    }
}
