//! The SHA-256 digests by which images name their parts.

use std::io::Read;

use ring::digest::{Context, SHA256};

use super::error::{ImageError, damaged};

/// Returns the hexadecimal part of a digest. It is safe as the name of a file.
pub fn parse_digest(digest: &str) -> Result<&str, ImageError> {
    let hex = digest.strip_prefix("sha256:").unwrap_or_default();
    if hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(hex);
    }
    let shown: String = digest.chars().take(80).collect();
    Err(damaged(format!("{shown:?} is not a SHA-256 digest")))
}

/// Hashes all that is read through it.
pub(super) struct DigestReader<R> {
    inner: R,
    context: Context,
}

impl<R: Read> DigestReader<R> {
    pub(super) fn new(inner: R) -> Self {
        let context = Context::new(&SHA256);
        Self { inner, context }
    }

    /// Reads the rest, and fails unless the whole has this digest.
    pub(super) fn check(mut self, digest: &str) -> Result<(), ImageError> {
        let expected = parse_digest(digest)?;
        std::io::copy(&mut self, &mut std::io::sink())
            .map_err(|e| damaged(format!("blob {digest}: {e}")))?;
        if hex::encode(self.context.finish()) != expected {
            return Err(damaged(format!("blob {digest} does not match its digest")));
        }
        Ok(())
    }
}

impl<R: Read> Read for DigestReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.context.update(&buf[..n]);
        Ok(n)
    }
}
