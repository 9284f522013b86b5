//! The order in which init has read a job's two streams. Every client gets the output in that
//! order, also a client that attaches after a restore.

use std::collections::VecDeque;

/// Older output is sent with its stdout first.
const MAX_MARKS: usize = 4096;

/// The lengths of stdout and stderr at each return from stderr to stdout.
#[derive(Default)]
pub(crate) struct OutputOrder(VecDeque<[u64; 2]>);

impl OutputOrder {
    /// Notes that new bytes of stdout follow these lengths of both streams.
    pub(crate) fn note_stdout(&mut self, lengths: [u64; 2]) {
        if lengths[1] > self.0.back().map_or(0, |mark| mark[1]) {
            if self.0.len() == MAX_MARKS {
                self.0.pop_front();
            }
            self.0.push_back(lengths);
        }
    }

    /// Returns the stream that a client at these offsets gets next, and the most bytes of it.
    /// The stream is stderr if the first value is true.
    pub(crate) fn choose_next(&self, at: [u64; 2], lengths: [u64; 2]) -> Option<(bool, u64)> {
        let passed = (self.0).partition_point(|mark| mark[0] <= at[0] && mark[1] <= at[1]);
        let ends = self.0.get(passed).unwrap_or(&lengths);
        let stream = (0..2).find(|stream| at[*stream] < ends[*stream])?;
        Some((stream == 1, ends[stream] - at[stream]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_client_gets_the_streams_as_they_were_read() {
        let mut order = OutputOrder::default();
        for lengths in [[0, 5], [3, 5], [7, 9]] {
            order.note_stdout(lengths);
        }
        let (mut at, mut parts) = ([0, 0], Vec::new());
        while let Some((stderr, bytes)) = order.choose_next(at, [8, 9]) {
            at[usize::from(stderr)] += bytes;
            parts.push((stderr, bytes));
        }
        assert_eq!(parts, [(true, 5), (false, 7), (true, 4), (false, 1)]);
    }
}
