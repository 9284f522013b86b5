//! Turns an output stream of a command into text without the command's secrets. `run` calls it.

const MASK: &[u8] = b"****";
/// Masks for shorter secrets would garble the output, and so give them away.
const MIN_SECRET_BYTES: usize = 4;

pub(crate) struct OutputFilter<'a> {
    secrets: Vec<&'a [u8]>,
    /// These bytes may be the start of a secret or of a character.
    held: Vec<u8>,
}

impl<'a> OutputFilter<'a> {
    pub(crate) fn new(secrets: &'a [Vec<u8>]) -> Self {
        let mut secrets: Vec<&[u8]> = secrets.iter().map(|secret| secret.trim_ascii()).collect();
        secrets.retain(|secret| secret.len() >= MIN_SECRET_BYTES);
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let held = Vec::new();
        Self { secrets, held }
    }

    /// Returns the text that is certain so far.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> String {
        self.held.extend(bytes);
        let mut masked = self.take_masked(false);
        let last = masked.utf8_chunks().last().map_or(&[][..], |c| c.invalid());
        if std::str::from_utf8(last).is_err_and(|e| e.error_len().is_none()) {
            let whole = masked.len() - last.len();
            self.held.splice(..0, masked.split_off(whole));
        }
        String::from_utf8_lossy(&masked).into_owned()
    }

    pub(crate) fn finish(mut self) -> String {
        String::from_utf8_lossy(&self.take_masked(true)).into_owned()
    }

    fn take_masked(&mut self, is_end: bool) -> Vec<u8> {
        if self.secrets.is_empty() {
            return std::mem::take(&mut self.held);
        }
        let (mut masked, mut rest) = (Vec::new(), &self.held[..]);
        while let [first, others @ ..] = rest {
            if !is_end && self.secrets.iter().any(|secret| secret.starts_with(rest)) {
                break;
            }
            if let Some(after) = self.secrets.iter().find_map(|s| rest.strip_prefix(*s)) {
                masked.extend(MASK);
                rest = after;
            } else {
                masked.push(*first);
                rest = others;
            }
        }
        self.held = rest.to_vec();
        masked
    }
}
