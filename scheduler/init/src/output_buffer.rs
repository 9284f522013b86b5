//! The newest bytes of an output stream, addressed by their offset in the whole stream. Each job
//! keeps one for stdout and one for stderr.

use std::collections::VecDeque;

/// Keeps up to `capacity` bytes. New bytes replace the oldest.
pub(crate) struct OutputBuffer {
    bytes: VecDeque<u8>,
    start: u64,
    capacity: usize,
}

impl OutputBuffer {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            bytes: VecDeque::new(),
            start: 0,
            capacity,
        }
    }

    /// Returns the offset of the oldest kept byte.
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    /// Returns the offset after the newest byte, which is the length of the stream so far.
    pub(crate) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns the number of kept bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns how many bytes fit without replacing any from offset `needed_from` on.
    pub(crate) fn free_space(&self, needed_from: u64) -> usize {
        let kept = self.end().saturating_sub(needed_from.max(self.start));
        self.capacity
            .saturating_sub(usize::try_from(kept).unwrap_or(usize::MAX))
    }

    /// Appends bytes, and drops the oldest if there are too many.
    pub(crate) fn push(&mut self, data: &[u8]) {
        self.bytes.extend(data);
        self.drop_front(self.bytes.len().saturating_sub(self.capacity));
    }

    /// Drops the oldest `n` bytes.
    pub(crate) fn drop_front(&mut self, n: usize) {
        let n = n.min(self.bytes.len());
        self.bytes.drain(..n);
        self.start += n as u64;
    }

    /// Returns up to `max` bytes from offset `from` on, which must not be below [`Self::start`].
    pub(crate) fn read(&self, from: u64, max: usize) -> Vec<u8> {
        let Ok(skip) = usize::try_from(from.saturating_sub(self.start)) else {
            return Vec::new();
        };
        let begin = skip.min(self.bytes.len());
        let end = begin.saturating_add(max).min(self.bytes.len());
        let (front, back) = self.bytes.as_slices();
        let split = front.len();
        let front = &front[begin.min(split)..end.min(split)];
        let back = &back[begin.saturating_sub(split)..end.saturating_sub(split)];
        [front, back].concat()
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_stay_valid_after_old_bytes_are_dropped() {
        let mut buffer = OutputBuffer::new(4);
        buffer.push(b"abc");
        assert_eq!((buffer.start(), buffer.end()), (0, 3));
        assert_eq!(buffer.free_space(0), 1);
        assert_eq!(buffer.free_space(2), 3);
        assert_eq!(buffer.free_space(3), 4);
        buffer.push(b"defg");
        assert_eq!((buffer.start(), buffer.end()), (3, 7));
        assert_eq!(buffer.read(3, 100), b"defg");
        assert_eq!(buffer.read(5, 1), b"f");
        assert_eq!(buffer.read(7, 1), b"");
        assert_eq!(buffer.read(100, 1), b"");
        buffer.drop_front(3);
        assert_eq!(buffer.read(6, 9), b"g");
    }
}
