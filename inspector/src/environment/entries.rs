//! Limits and text helpers for the modules that fill an [`Environment`](super::Environment).

/// Most entries of one kind.
pub(super) const MAX_ENTRIES: usize = 4096;
/// Longest entry in bytes.
const MAX_TEXT: usize = 512;

/// The key of a process's own state among the objects.
pub(super) fn process_key(pid: u32) -> String {
    format!("process {pid}")
}

/// Shortens a text that a sandbox may have made long. A hash keeps different texts different.
pub(super) fn shorten(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        let hash = blake3::hash(text.as_bytes()).to_hex();
        // Leave room for the 16 digits of the hash.
        let mut end = MAX_TEXT - 20;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push_str(&hash[..16]);
    }
    text
}

/// A short hash of contents that an entry does not show.
pub(super) fn short_hash(contents: &[u8]) -> String {
    blake3::hash(contents).to_hex()[..12].to_owned()
}

/// Shows where a state begins to differ from another, with the two words before that name it.
pub(super) fn show_difference(now: &str, then: &str) -> String {
    let words: Vec<&str> = now.split_whitespace().collect();
    let equal = words
        .iter()
        .zip(then.split_whitespace())
        .take_while(|(a, b)| **a == *b)
        .count();
    let start = equal.saturating_sub(2).min(words.len());
    let end = words.len().min(equal + 3);
    words[start..end].join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_shown_with_the_words_before_it() {
        let then = "nice 0 signals 0 0 limits ab oom 0";
        assert_eq!(
            show_difference("nice 0 signals 0 200 limits ab oom 0", then),
            "signals 0 200 limits ab"
        );
        assert_eq!(show_difference("holds 5", "empty"), "holds 5");
        assert_eq!(show_difference("pos: 0", "pos: 0 holds 3"), "pos: 0");
    }

    #[test]
    fn shortened_texts_stay_different() {
        let (a, b) = ("x".repeat(600), format!("{}y", "x".repeat(599)));
        assert_ne!(shorten(a.clone()), shorten(b));
        assert!(shorten(a).len() <= MAX_TEXT);
    }
}
