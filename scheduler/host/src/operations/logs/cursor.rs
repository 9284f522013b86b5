//! The position of a reader in a sandbox's log. Clients carry it as a text without meaning to them,
//! so that any host can go on.

use std::fmt;
use std::str::FromStr;

use crate::error::HostError;

/// The most streams of unfinished commands whose position a cursor has.
const MAX_STREAMS: usize = 128;

/// Stands for the output or the error output of one command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamId(u64);

impl StreamId {
    pub(super) fn of(key: &str, is_stderr: bool) -> Self {
        let hash = blake3::hash(key.as_bytes());
        let start = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        Self(u64::from_le_bytes(*start) ^ u64::from(is_stderr))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The reader has the output of all turns up to this one.
    pub(super) turn: u64,
    /// The reader has all pieces of init's log up to this time.
    pub(super) time_us: u64,
    /// The sandbox's epoch at the last reading.
    pub(super) epoch: u64,
    /// Init answered at the last reading.
    pub(super) was_live: bool,
    /// The offsets that the reader has reached in commands without a turn, the latest last.
    pub(super) shown: Vec<(StreamId, u64)>,
}

impl Cursor {
    /// Removes a stream, and returns the offset that the reader has reached in it.
    pub(super) fn take_shown(&mut self, stream: StreamId) -> u64 {
        let found = self.shown.iter().position(|(id, _)| *id == stream);
        found.map_or(0, |index| self.shown.remove(index).1)
    }

    pub(super) fn note_shown(&mut self, stream: StreamId, offset: u64) {
        self.take_shown(stream);
        self.shown.push((stream, offset));
        if self.shown.len() > MAX_STREAMS {
            self.shown.remove(0);
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let live = u8::from(self.was_live);
        write!(
            f,
            "{:x}-{:x}-{:x}-{live}",
            self.turn, self.time_us, self.epoch
        )?;
        let mut shown = self.shown.iter();
        shown.try_for_each(|(StreamId(id), offset)| write!(f, "-{id:x}-{offset:x}"))
    }
}

impl FromStr for Cursor {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        let parse = |part| u64::from_str_radix(part, 16).ok();
        let numbers: Option<Vec<u64>> = text.split('-').map(parse).collect();
        match numbers.as_deref() {
            Some([turn, time_us, epoch, live, shown @ ..])
                if shown.len() % 2 == 0 && shown.len() <= 2 * MAX_STREAMS =>
            {
                let shown = shown.chunks(2).map(|pair| (StreamId(pair[0]), pair[1]));
                Ok(Self {
                    turn: *turn,
                    time_us: *time_us,
                    epoch: *epoch,
                    was_live: *live == 1,
                    shown: shown.collect(),
                })
            }
            _ => Err(HostError::invalid(format!(
                "\"{text:.80}\" is no position in a log; pass the `next` of a page as `after`"
            ))),
        }
    }
}
