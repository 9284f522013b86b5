//! The beginning and the end of a command's output. A model has no room for more.

const HEAD_BYTES: usize = 8 << 10;
const TAIL_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Excerpt {
    head: Vec<u8>,
    tail: Vec<u8>,
    /// The number of bytes between both.
    left_out: usize,
}

impl Excerpt {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let (first, rest) = bytes.split_at(bytes.len().min(HEAD_BYTES - self.head.len()));
        self.head.extend_from_slice(first);
        self.tail.extend_from_slice(rest);
        let excess = self.tail.len().saturating_sub(TAIL_BYTES);
        self.tail.drain(..excess);
        self.left_out += excess;
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.left_out > 0
    }

    /// Returns whether the output is whole, and yet [`Self::to_text`] replaces some of its bytes.
    pub(crate) fn is_binary(&self) -> bool {
        let bytes = [self.head.as_slice(), self.tail.as_slice()].concat();
        !self.is_cut() && std::str::from_utf8(&bytes).is_err()
    }

    /// Bytes that are not UTF-8 become U+FFFD.
    pub(crate) fn to_text(&self) -> String {
        let gap = match self.left_out {
            0 => String::new(),
            count => format!("\n[... {count} bytes left out ...]\n"),
        };
        let bytes = [self.head.as_slice(), gap.as_bytes(), self.tail.as_slice()].concat();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_whole_up_to_the_limit_and_names_its_gap_beyond() {
        let whole = format!("a{}z", "é".repeat((HEAD_BYTES + TAIL_BYTES) / 2 - 1));
        let mut excerpt = Excerpt::default();
        for piece in whole.as_bytes().chunks(999) {
            excerpt.push(piece);
        }
        assert_eq!((excerpt.to_text(), excerpt.is_cut()), (whole, false));
        excerpt.push(b"end");
        let text = excerpt.to_text();
        assert!(text.starts_with("aé") && text.ends_with("ézend"));
        assert!(excerpt.is_cut() && text.contains("[... 3 bytes left out ...]"));
    }
}
