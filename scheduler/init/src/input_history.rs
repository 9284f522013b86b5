//! The pieces of input that a job has received. `job` uses them to tell a repeated piece from the
//! piece of another sender, who chose the same offset.

use std::collections::VecDeque;

/// Limit of pieces that are remembered for one job.
const MAX_PIECES: usize = 4096;

/// The relation of a piece of input to the input so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// It starts where the input ends.
    Next,
    /// It adds nothing: it is empty, or it was received before with the same offset and bytes.
    Repeated,
    /// Bytes before its offset are missing.
    Gap,
    /// Other input has its place.
    Taken,
    /// Its place is too far back to tell whether it is repeated.
    Forgotten,
}

#[derive(Default)]
pub(crate) struct InputHistory {
    /// The offsets and hashes of the newest pieces, oldest first.
    pieces: VecDeque<(u64, blake3::Hash)>,
    end: u64,
}

impl InputHistory {
    /// Returns the number of bytes received.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn compare_piece(&self, offset: u64, data: &[u8]) -> Fit {
        let oldest = self.pieces.front().map_or(self.end, |(offset, _)| *offset);
        if offset > self.end {
            Fit::Gap
        } else if data.is_empty() {
            Fit::Repeated
        } else if offset == self.end {
            Fit::Next
        } else if offset < oldest {
            Fit::Forgotten
        } else if self.pieces.contains(&(offset, blake3::hash(data))) {
            Fit::Repeated
        } else {
            Fit::Taken
        }
    }

    pub(crate) fn push(&mut self, data: &[u8]) {
        if self.pieces.len() == MAX_PIECES {
            self.pieces.pop_front();
        }
        self.pieces.push_back((self.end, blake3::hash(data)));
        self.end += data.len() as u64;
    }

    pub(crate) fn forget_pieces(&mut self) {
        self.pieces = VecDeque::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_is_repeated_only_with_the_same_offset_and_bytes() {
        let mut history = InputHistory::default();
        history.push(b"ab");
        history.push(b"c");
        let cases = [
            (0, "ab", Fit::Repeated),
            (2, "c", Fit::Repeated),
            (1, "", Fit::Repeated),
            (0, "xy", Fit::Taken),
            (0, "a", Fit::Taken),
            (1, "b", Fit::Taken),
            (2, "cd", Fit::Taken),
            (3, "c", Fit::Next),
            (4, "", Fit::Gap),
        ];
        for (offset, data, expected) in cases {
            let fit = history.compare_piece(offset, data.as_bytes());
            assert_eq!(fit, expected, "{data:?} at {offset}");
        }
    }

    #[test]
    fn piece_before_the_remembered_ones_is_forgotten() {
        let mut history = InputHistory::default();
        (0..=MAX_PIECES).for_each(|_| history.push(b"a"));
        assert_eq!(history.compare_piece(0, b"a"), Fit::Forgotten);
        assert_eq!(history.compare_piece(1, b"a"), Fit::Repeated);
    }
}
