//! Compares one output stream of a command with the bytes that its reader has got before. The relay
//! and the reader keep a [`StreamProgress`] for each stream.

use std::collections::VecDeque;
use std::ops::Range;

/// Older output is remembered as one digest for each block of this size.
const BLOCK_BYTES: usize = 4 << 10;
/// The newest output is remembered as it is, so a difference there shows at its first byte.
const RECENT_BYTES: usize = 64 << 10;
/// The digests reach back 1 GiB. Output before that counts as different.
const MAX_DIGESTS: usize = 1 << 18;
/// At least so much of repeated output is held, for the case that it turns out to differ.
pub(super) const HELD_BYTES: usize = 8 << 20;
const EVENT_BYTES: usize = 256 << 10;

/// The meaning of a piece of output for the reader.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// The reader has its first `known` bytes, and lacks the rest.
    Continues { known: usize },
    /// The reader lacks the piece, and some bytes before it.
    FollowsGap,
    /// The reader has other bytes. [`StreamProgress::restart`] has to follow.
    Differs,
}

/// Bytes of a stream, and their position in it.
#[derive(Debug, Default)]
pub(super) struct Excerpt {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

impl Excerpt {
    /// Cuts the bytes into pieces that fit an event, each with its position.
    pub(super) fn split(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let offsets = (self.offset..).step_by(EVENT_BYTES);
        offsets.zip(self.bytes.chunks(EVENT_BYTES))
    }

    /// Copies the bytes that lie in a range of the stream.
    pub(super) fn copy_part(&self, range: Range<u64>) -> Self {
        let offset = range.start.clamp(self.offset, self.end());
        let end = range.end.clamp(offset, self.end());
        let bytes = self.get(offset..end).to_vec();
        Self { offset, bytes }
    }

    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    fn get(&self, range: Range<u64>) -> &[u8] {
        &self.bytes[(range.start - self.offset) as usize..(range.end - self.offset) as usize]
    }

    fn drop_front(&mut self, count: usize) {
        self.bytes.drain(..count);
        self.offset += count as u64;
    }
}

/// One stream: the bytes that the reader has, and the position of the present answer.
#[derive(Debug, Default)]
pub(super) struct StreamProgress {
    known: KnownOutput,
    position: u64,
    /// The output of the present answer, while that repeats an earlier answer.
    held: Option<Excerpt>,
    /// The held output equals the known output up to here.
    compared_to: u64,
}

impl StreamProgress {
    /// Describes a reader that wants only the bytes from `offset` on.
    pub(super) fn starting_at(offset: u64) -> Self {
        Self {
            known: KnownOutput::starting_at(offset),
            ..Self::default()
        }
    }

    /// Returns the position after the newest piece.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Begins another answer, which repeats the stream.
    pub(super) fn rewind(&mut self) {
        (self.position, self.compared_to) = (0, 0);
        self.held = Some(Excerpt::default());
    }

    /// Returns whether the reader has bytes that the present answer has not reached.
    pub(super) fn is_behind(&self) -> bool {
        let known = &self.known;
        self.held.is_some() && self.position.max(known.start) < known.recent.end()
    }

    /// Returns whether the last byte that the reader has leaves a line open.
    pub(super) fn ends_within_line(&self) -> bool {
        self.known.recent.bytes.last().is_some_and(|b| *b != b'\n')
    }

    /// Ends the comparison, once no restart can follow.
    pub(super) fn drop_held(&mut self) {
        self.held = None;
    }

    /// Takes the next piece of the present answer. Without an offset, it follows the last piece.
    pub(super) fn take(&mut self, offset: Option<u64>, data: &[u8]) -> Piece {
        // No stream is that long; the limit keeps a wrong offset from overflowing.
        let offset = offset.unwrap_or(self.position).min(u64::MAX / 2);
        self.position = offset + data.len() as u64;
        if let Some(held) = &mut self.held {
            if offset != held.end() {
                held.bytes.clear();
                held.offset = offset;
            } else if held.bytes.len() >= 2 * HELD_BYTES {
                held.drop_front(held.bytes.len() - HELD_BYTES);
            }
            held.bytes.extend_from_slice(data);
            match self.known.compare(held, self.compared_to) {
                Some(compared_to) => self.compared_to = compared_to,
                None => return Piece::Differs,
            }
        }
        let Some(known) = self.known.recent.end().checked_sub(offset) else {
            self.known = KnownOutput::starting_at(offset);
            self.known.push(data);
            return Piece::FollowsGap;
        };
        let known = known.min(data.len() as u64) as usize;
        self.known.push(&data[known..]);
        Piece::Continues { known }
    }

    /// Forgets the earlier answers. Returns the held output, which the reader must get instead.
    pub(super) fn restart(&mut self) -> Excerpt {
        let held = self.held.take().unwrap_or_default();
        self.known = KnownOutput::starting_at(held.offset);
        self.known.push(&held.bytes);
        held
    }
}

/// A bounded memory of the bytes that a reader has: digests of blocks, then the recent bytes.
#[derive(Debug, Default)]
struct KnownOutput {
    /// The reader has joined here.
    start: u64,
    digests: VecDeque<[u8; 8]>,
    recent: Excerpt,
}

impl KnownOutput {
    fn starting_at(offset: u64) -> Self {
        let mut known = Self::default();
        (known.start, known.recent.offset) = (offset, offset);
        known
    }

    fn push(&mut self, data: &[u8]) {
        self.recent.bytes.extend_from_slice(data);
        if self.recent.bytes.len() < 2 * RECENT_BYTES {
            return;
        }
        let old = (self.recent.bytes.len() - RECENT_BYTES) / BLOCK_BYTES * BLOCK_BYTES;
        for block in self.recent.bytes[..old].chunks(BLOCK_BYTES) {
            if self.digests.len() == MAX_DIGESTS {
                self.digests.pop_front();
            }
            self.digests.push_back(digest_block(block));
        }
        self.recent.drop_front(old);
    }

    /// Compares `new` with the known bytes, beginning at `from`. Returns where the next comparison
    /// has to begin, or `None` if they differ.
    fn compare(&self, new: &Excerpt, from: u64) -> Option<u64> {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        let mut at = from.max(new.offset).max(self.start);
        let to = new.end().min(self.recent.end());
        if at >= to {
            return Some(at);
        }
        let oldest = self.recent.offset - self.digests.len() as u64 * BLOCK;
        if at < self.recent.offset {
            // A block whose beginning the answer lacks cannot be compared.
            at = oldest + at.checked_sub(oldest)?.next_multiple_of(BLOCK);
        }
        while at < self.recent.offset && at + BLOCK <= to {
            let digest = self.digests[((at - oldest) / BLOCK) as usize];
            if digest_block(new.get(at..at + BLOCK)) != digest {
                return None;
            }
            at += BLOCK;
        }
        if at < self.recent.offset || at >= to {
            return Some(at);
        }
        (new.get(at..to) == self.recent.get(at..to)).then_some(to)
    }
}

fn digest_block(block: &[u8]) -> [u8; 8] {
    let hash = blake3::hash(block);
    std::array::from_fn(|at| hash.as_bytes()[at])
}
