//! Chooses the pieces that `supplier.rs` fetches before a disk asks for them.

use std::ops::Range;

/// A request at most so many pieces from the last one, or from its window, continues it.
const NEAR_PIECES: u64 = 4;

#[derive(Default)]
pub(super) struct ReadAhead {
    /// From the last request to the end of its window.
    recent: Option<Range<u64>>,
    window: u64,
}

impl ReadAhead {
    /// Returns the window after a request for sorted pieces. It doubles up to `most` while requests
    /// continue each other. Scattered reads, like those of a database, get none.
    pub(super) fn choose_window(&mut self, asked: &[u64], most: u64) -> Range<u64> {
        let is_near = |piece: &&u64| {
            let near = |r: &Range<u64>| r.start.saturating_sub(NEAR_PIECES)..r.end + NEAR_PIECES;
            self.recent
                .as_ref()
                .is_some_and(|r| near(r).contains(piece))
        };
        let continued = asked.iter().rfind(is_near);
        self.window = continued.map_or(0, |_| (2 * self.window).clamp(NEAR_PIECES, most));
        let start = continued.or(asked.last()).map_or(0, |piece| piece + 1);
        self.recent = Some(start..start + self.window);
        start..start + self.window
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_in_sequence_get_a_growing_window() {
        let mut ahead = ReadAhead::default();
        for (asked, window) in [
            (&[100][..], 101..101),
            (&[101, 102], 103..107),
            (&[107, 900], 108..116),
            (&[116], 117..133),
            (&[133], 134..150),
            (&[500], 501..501),
            (&[516], 517..517),
        ] {
            assert_eq!(ahead.choose_window(asked, 16), window);
        }
    }
}
