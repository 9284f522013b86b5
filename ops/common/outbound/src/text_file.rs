//! Reads files with keys and secrets as editors and shells save them.

use std::io::{self, Read};
use std::path::Path;

const MAX_BYTES: u64 = 1 << 20;

/// Decodes UTF-8, or UTF-16 with a byte order mark. The result has no such mark.
pub fn decode_text(bytes: &[u8]) -> Option<String> {
    let decode_wide = |bytes: &[u8], to_unit: fn([u8; 2]) -> u16| {
        let units = bytes
            .chunks(2)
            .map(|pair| pair.try_into().ok().map(to_unit));
        String::from_utf16(&units.collect::<Option<Vec<_>>>()?).ok()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    }
}

/// Reads a file of at most 1 MiB with [`decode_text`].
pub fn read_text_file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let len = std::fs::File::open(path)?
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)?;
    let text = decode_text(&bytes).filter(|_| len as u64 <= MAX_BYTES);
    let refusal = "it is not text in UTF-8 or UTF-16 of at most 1 MiB";
    text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, refusal))
}
