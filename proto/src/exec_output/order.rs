//! The order in which a command's stdout and stderr came. The host journals it for replays, and the
//! relay keeps it for output that it has to send again.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::api::OutputStream;
use crate::codec::{Reader, Writer};
use crate::turn::Evidence;
use crate::turn_notes::TurnNote;

/// The most marks that are kept. Their notes take at most 28 KiB of a turn's record.
const MAX_MARKS: usize = 2048;
/// The marks of one note, so that it fits a line of the evidence whatever their numbers are.
const MARKS_PER_NOTE: usize = 256;

/// The places at which the output returned from stderr to stdout. Between two such marks, stdout
/// comes before stderr.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutputOrder {
    /// Each has the positions in both streams.
    marks: Vec<[u64; 2]>,
    positions: [u64; 2],
    /// The order after the last mark is unknown.
    is_cut: bool,
}

impl OutputOrder {
    /// Notes that the newest output has taken a stream to `position`.
    pub fn advance(&mut self, stream: OutputStream, position: u64) {
        if position <= self.positions[stream as usize] {
            return;
        }
        let marked = self.marks.last().map_or(0, |mark| mark[1]);
        if stream == OutputStream::Stdout && self.positions[1] > marked {
            if self.marks.len() < MAX_MARKS {
                self.marks.push(self.positions);
            } else {
                self.is_cut = true;
            }
        }
        self.positions[stream as usize] = position;
    }

    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Lists the parts of the output in their order, each with the position at its end. The last
    /// part of each stream ends at the highest position.
    pub fn list_parts(&self) -> impl Iterator<Item = (OutputStream, u64)> + use<> {
        let marks = self.marks.clone().into_iter().chain([[u64::MAX; 2]]);
        marks.flat_map(|mark| OutputStream::BOTH.into_iter().zip(mark))
    }

    /// Adds nothing if all of stdout came before stderr.
    pub fn add_to(&self, evidence: &mut Evidence) {
        let mut before = [0; 2];
        for marks in self.marks.chunks(MARKS_PER_NOTE) {
            let mut lengths = Writer::default();
            for mark in marks {
                for (position, earlier) in mark.iter().zip(before) {
                    // No journal has a longer stream.
                    lengths.varint((position - earlier).min(u32::MAX.into()));
                }
                before = *mark;
            }
            evidence.add_note(&TurnNote::Order(STANDARD.encode(lengths.into_bytes())));
        }
        if self.is_cut {
            evidence.add_note(&TurnNote::OrderCut);
        }
    }

    pub fn read_from(evidence: &Evidence) -> Self {
        let mut order = Self::default();
        for note in evidence.iter_notes() {
            match note {
                TurnNote::Order(text) => order.add_lengths(&text),
                TurnNote::OrderCut => order.is_cut = true,
                _ => {}
            }
        }
        order
    }

    fn add_lengths(&mut self, text: &str) {
        let bytes = STANDARD.decode(text).unwrap_or_default();
        let mut lengths = Reader::new("order of output", &bytes);
        while let (Ok(stdout), Ok(stderr)) = (lengths.varint(), lengths.varint()) {
            let [out, err] = self.positions;
            self.positions = [out.saturating_add(stdout), err.saturating_add(stderr)];
            self.marks.push(self.positions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::OutputStream::{Stderr, Stdout};

    fn store(order: &OutputOrder) -> (Evidence, OutputOrder) {
        let mut evidence = Evidence::default();
        order.add_to(&mut evidence);
        let read = OutputOrder::read_from(&evidence);
        (evidence, read)
    }

    #[test]
    fn order_comes_back_and_the_plain_order_needs_no_note() {
        let mut order = OutputOrder::default();
        order.advance(Stdout, 3);
        order.advance(Stderr, 5);
        assert!(store(&order).0.reasons.is_empty());
        order.advance(Stdout, 300);
        order.advance(Stdout, 400);
        order.advance(Stderr, 6);
        let parts = Vec::from_iter(store(&order).1.list_parts());
        let ends = [(Stdout, u64::MAX), (Stderr, u64::MAX)];
        assert_eq!(parts, [[(Stdout, 3), (Stderr, 5)], ends].concat());
    }

    #[test]
    fn longest_order_fits_a_record_and_a_longer_one_says_that_it_is_cut() {
        let mut order = OutputOrder::default();
        for step in 1..=MAX_MARKS as u64 + 2 {
            assert!(!order.is_cut());
            order.advance(Stdout, step << 30);
            order.advance(Stderr, step << 30);
        }
        let (evidence, read) = store(&order);
        assert!(read.is_cut() && read.marks == order.marks);
        assert!(evidence.reasons.iter().all(|line| line.len() <= 4096));
        assert!(evidence.reasons.concat().len() <= 28 << 10);
    }
}
