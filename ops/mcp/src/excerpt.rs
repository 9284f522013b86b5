//! The beginning and the end of a command's output. A model has no room for more.

const HEAD_BYTES: usize = 8 << 10;
const TAIL_BYTES: usize = 16 << 10;

/// Counts the first bytes that fit into `limit`. A control character counts as its escape in JSON.
pub(crate) fn count_fitting<'a>(bytes: impl Iterator<Item = &'a u8>, limit: usize) -> usize {
    let fitting = bytes.scan(limit, |left, byte| {
        let is_escaped = *byte < b' ' && !byte.is_ascii_whitespace();
        *left = left.checked_sub(if is_escaped { r"\u0000".len() } else { 1 })?;
        Some(())
    });
    fitting.count()
}

#[derive(Default)]
pub(crate) struct Excerpt {
    head: Vec<u8>,
    tail: Vec<u8>,
    /// The number of bytes between both.
    left_out: usize,
}

impl Excerpt {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        if self.left_out == 0 {
            let fitting = count_fitting(self.head.iter().chain(&self.tail), HEAD_BYTES);
            let moved = fitting - self.head.len();
            self.head.extend(self.tail.drain(..moved));
        }
        let excess = self.tail.len() - count_fitting(self.tail.iter().rev(), TAIL_BYTES);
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
    fn control_characters_count_with_their_escapes() {
        let mut excerpt = Excerpt::default();
        excerpt.push(&[0; 10_000]);
        excerpt.push(b"end");
        let json = serde_json::to_string(&excerpt.to_text()).unwrap();
        assert!(json.len() < HEAD_BYTES + TAIL_BYTES + 50, "{}", json.len());
        assert!(json.contains("[... 5905 bytes left out ...]") && json.ends_with("end\""));
    }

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
