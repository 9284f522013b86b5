//! Reads users' text files as editors and shells save them.

use std::io::{self, Read};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Decodes UTF-8, or UTF-16 with a byte order mark. The result has no such mark.
pub fn decode_text(bytes: &[u8]) -> Option<String> {
    let (text, _, is_damaged) = encoding_rs::UTF_8.decode(bytes);
    (!is_damaged).then(|| text.into_owned())
}

/// Reads text with [`decode_text`]. The caller adds the name of the source to an error.
pub fn read_text(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let refuse = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut bytes = Vec::new();
    let mut source = source.take(max_bytes.saturating_add(1));
    if source.read_to_end(&mut bytes)? as u64 > max_bytes {
        return Err(refuse(&format!("it has more than {max_bytes} bytes")));
    }
    // UTF-32, and UTF-16 without a mark, decode without damage but with NULs.
    let text = decode_text(&bytes).filter(|text| !text.contains('\0'));
    text.ok_or_else(|| {
        refuse("it is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8")
    })
}

/// Reads a file of at most 1 MiB with [`read_text`].
pub fn read_text_file(path: &Path) -> io::Result<String> {
    read_text(std::fs::File::open(path)?, MAX_FILE_BYTES)
}

/// Refuses a text whose lines end in CR alone, which Docker's formats would take for one line.
pub fn check_line_ends(text: String) -> io::Result<String> {
    if text.trim_end().contains('\r') && !text.trim_end().contains('\n') {
        let why = "its lines end in CR alone; save it with LF or CRLF";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a = 'é 🦀'\r\nb\n";

    fn encode_wide(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn each_byte_order_mark_is_followed_and_removed() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            encode_wide(&marked, u16::to_le_bytes),
            encode_wide(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(read_text(&bytes[..], u64::MAX).unwrap(), TEXT);
        }
    }

    #[test]
    fn damage_and_other_encodings_are_refused() {
        let files: [&[u8]; 7] = [
            b"caf\xe9",
            b"\xff\xfea\0b",
            b"\xff\xfe\x00\xd8a\0",
            b"a\0b\0",
            b"\0a\0b",
            b"\xff\xfe\0\0a\0\0\0",
            b"\0\0\xfe\xff\0\0\0a",
        ];
        for bytes in files {
            let error = read_text(bytes, 100).unwrap_err().to_string();
            assert!(error.ends_with("save it as UTF-8"), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn text_over_the_limit_is_refused_with_the_limit() {
        assert_eq!(read_text(&b"abc"[..], 3).unwrap(), "abc");
        let error = read_text(&b"abcd"[..], 3).unwrap_err();
        assert_eq!(error.to_string(), "it has more than 3 bytes");
    }
}
