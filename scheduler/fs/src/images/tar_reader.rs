//! Reads a tar entry by entry, for its sibling modules.
//! It knows ustar, GNU long names and PAX records.
//!
//! The `tar` crate is not used, for two reasons: PAX values are binary (a file capability may hold
//! a newline), and the headers of an untrusted archive must not decide how much memory is taken.
//! Sparse entries are refused; image tools do not write them.

use std::io::Read;

use super::error::{ImageError, damaged};

const BLOCK: usize = 512;
/// The longest extended header, in bytes. The value of an attribute is at most 64 KiB.
const MAX_PAX: u64 = 1 << 20;
const MAX_LONG_NAME: u64 = 1 << 16;
/// The longest path that the kernel takes, in bytes.
const MAX_PATH: usize = 4096;

/// The values of the header byte that tells the type of an entry.
pub(super) mod type_flag {
    pub(crate) const FILE: u8 = b'0';
    pub(crate) const HARD_LINK: u8 = b'1';
    pub(crate) const SYMLINK: u8 = b'2';
    pub(crate) const CHAR_DEVICE: u8 = b'3';
    pub(crate) const BLOCK_DEVICE: u8 = b'4';
    pub(crate) const DIRECTORY: u8 = b'5';
    pub(crate) const FIFO: u8 = b'6';

    // The reader handles these itself and never returns them.
    pub(super) const OLD_FILE: u8 = 0;
    pub(super) const CONTIGUOUS_FILE: u8 = b'7';
    pub(super) const GNU_LONG_PATH: u8 = b'L';
    pub(super) const GNU_LONG_LINK: u8 = b'K';
    pub(super) const GNU_SPARSE: u8 = b'S';
    pub(super) const PAX: u8 = b'x';
    pub(super) const PAX_GLOBAL: u8 = b'g';
}

/// Keys and values of an extended header.
type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// An entry. [`TarReader::content`] reads its content.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    pub(super) link: Vec<u8>,
    /// A [`type_flag`], or an unknown byte.
    pub(super) kind: u8,
    pub(super) mode: u64,
    pub(super) uid: u64,
    pub(super) gid: u64,
    pub(super) mtime: (i64, u32),
    pub(super) size: u64,
    /// Extended attributes, as recorded.
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

pub(super) struct TarReader<R> {
    inner: R,
    /// Unread bytes of the current entry's content and padding.
    content_left: u64,
    padding_left: u64,
    ended: bool,
    needs_end_mark: bool,
    /// Bytes read so far.
    position: u64,
}

impl<R: Read> TarReader<R> {
    pub(super) fn new(inner: R) -> Self {
        Self {
            inner,
            content_left: 0,
            padding_left: 0,
            ended: false,
            needs_end_mark: true,
            position: 0,
        }
    }

    /// Lets the archive end right after the content of an entry, as the layers of some tools do.
    pub(super) fn without_end_mark(mut self) -> Self {
        self.needs_end_mark = false;
        self
    }

    /// Returns the position in the archive. After [`Self::next`] that is the start of the entry's
    /// content.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn content(&mut self) -> Content<'_, R> {
        Content(self)
    }

    /// Returns the next entry, or `None` at the end mark.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, ImageError> {
        let (mut long_path, mut long_link) = (Vec::new(), Vec::new());
        let mut pax = Records::new();
        loop {
            self.skip_content()?;
            if self.ended {
                return Ok(None);
            }
            let mut header = [0; BLOCK];
            self.read_header(&mut header)?;
            if header == [0; BLOCK] {
                self.ended = true;
                return Ok(None);
            }
            let entry = parse_header(&header)?;
            self.expect_content(entry.size)?;
            match entry.kind {
                type_flag::GNU_LONG_PATH => {
                    long_path = until_nul(&self.read_extension(entry.size, MAX_LONG_NAME)?).to_vec()
                }
                type_flag::GNU_LONG_LINK => {
                    long_link = until_nul(&self.read_extension(entry.size, MAX_LONG_NAME)?).to_vec()
                }
                type_flag::PAX => pax = parse_records(&self.read_extension(entry.size, MAX_PAX)?)?,
                type_flag::PAX_GLOBAL => drop(self.read_extension(entry.size, MAX_PAX)?),
                _ => {
                    let names = [long_path, long_link];
                    return self.apply_extensions(entry, names, pax).map(Some);
                }
            }
        }
    }

    /// Reads the bytes after the end mark, at most `max`, so that a compressed archive's checksum
    /// is checked.
    pub(super) fn finish(mut self, max: u64) -> Result<(), ImageError> {
        let mut rest = self.inner.by_ref().take(max);
        let n = std::io::copy(&mut rest, &mut std::io::sink()).map_err(damaged)?;
        match n < max {
            true => Ok(()),
            false => Err(damaged("too much follows its end")),
        }
    }

    fn apply_extensions(
        &mut self,
        mut entry: Entry,
        [long_path, long_link]: [Vec<u8>; 2],
        pax: Records,
    ) -> Result<Entry, ImageError> {
        if !long_path.is_empty() {
            entry.path = long_path;
        }
        if !long_link.is_empty() {
            entry.link = long_link;
        }
        for (key, value) in pax {
            let number = || -> Result<u64, ImageError> {
                let text = std::str::from_utf8(&value).ok();
                text.and_then(|t| t.parse().ok())
                    .ok_or_else(|| damaged("a number in an extended header is invalid"))
            };
            match key.as_slice() {
                b"path" => entry.path = value,
                b"linkpath" => entry.link = value,
                b"size" => {
                    entry.size = number()?;
                    self.expect_content(entry.size)?;
                }
                b"uid" => entry.uid = number()?,
                b"gid" => entry.gid = number()?,
                b"mtime" => {
                    entry.mtime = parse_time(&value)
                        .ok_or_else(|| damaged("a time in an extended header is invalid"))?;
                }
                key if key.starts_with(b"GNU.sparse.") => return Err(sparse_error()),
                key => {
                    if let Some(name) = key.strip_prefix(b"SCHILY.xattr.".as_slice()) {
                        entry.xattrs.push((name.to_vec(), value));
                    }
                }
            }
        }
        if entry.path.len().max(entry.link.len()) > MAX_PATH {
            return Err(damaged(format!("a path is longer than {MAX_PATH} bytes")));
        }
        match entry.kind {
            type_flag::GNU_SPARSE => return Err(sparse_error()),
            // Links, devices, directories and fifos have no content, whatever their size says.
            type_flag::HARD_LINK..=type_flag::FIFO => {
                entry.size = 0;
                self.expect_content(0)?;
            }
            // Before ustar, a directory was a file with a slash at the end of its name.
            type_flag::OLD_FILE | type_flag::FILE | type_flag::CONTIGUOUS_FILE
                if entry.path.ends_with(b"/") =>
            {
                entry.kind = type_flag::DIRECTORY
            }
            type_flag::OLD_FILE | type_flag::CONTIGUOUS_FILE => entry.kind = type_flag::FILE,
            _ => {}
        }
        Ok(entry)
    }

    /// Notes the length of the content that follows.
    fn expect_content(&mut self, size: u64) -> Result<(), ImageError> {
        if size > i64::MAX as u64 {
            return Err(damaged("an entry is larger than a file can be"));
        }
        self.content_left = size;
        // The padding reaches to the next multiple of `BLOCK`.
        self.padding_left = size.wrapping_neg() % BLOCK as u64;
        Ok(())
    }

    fn read_extension(&mut self, size: u64, max: u64) -> Result<Vec<u8>, ImageError> {
        if size > max {
            return Err(damaged("an extended header is longer than allowed"));
        }
        let mut bytes = vec![0; size as usize];
        self.read_exact(&mut bytes)?;
        self.content_left = 0;
        Ok(bytes)
    }

    /// Leaves `header` as it is if the archive ends here, and may do so.
    fn read_header(&mut self, header: &mut [u8; BLOCK]) -> Result<(), ImageError> {
        if self.needs_end_mark {
            return self.read_exact(header);
        }
        let (first, rest) = header.split_at_mut(1);
        if self.inner.read(first).map_err(damaged)? == 0 {
            return Ok(());
        }
        self.position += 1;
        self.read_exact(rest)
    }

    fn read_exact(&mut self, buf: &mut [u8]) -> Result<(), ImageError> {
        let is_first_header = self.position <= 1;
        self.inner.read_exact(buf).map_err(|e| match e.kind() {
            std::io::ErrorKind::UnexpectedEof if is_first_header => damaged("it is not a tar file"),
            std::io::ErrorKind::UnexpectedEof => damaged("it ends too early"),
            _ => damaged(e),
        })?;
        self.position += buf.len() as u64;
        Ok(())
    }

    fn skip_content(&mut self) -> Result<(), ImageError> {
        let left = self.content_left + self.padding_left;
        let skipped = std::io::copy(&mut self.inner.by_ref().take(left), &mut std::io::sink());
        match skipped {
            Ok(n) if n == left || !self.needs_end_mark && n >= self.content_left => {
                (self.content_left, self.padding_left) = (0, 0);
                self.position += n;
                Ok(())
            }
            Ok(_) => Err(damaged("it ends too early")),
            Err(e) => Err(damaged(e)),
        }
    }
}

/// A reader of the current entry's content.
pub(super) struct Content<'r, R>(&'r mut TarReader<R>);

impl<R: Read> Read for Content<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let n = (buf.len() as u64).min(self.0.content_left) as usize;
        let n = self.0.inner.read(&mut buf[..n])?;
        self.0.content_left -= n as u64;
        self.0.position += n as u64;
        Ok(n)
    }
}

fn sparse_error() -> ImageError {
    damaged("it has sparse entries, which are not supported: make it without --sparse")
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|b| *b == 0).next().unwrap_or_default()
}

/// Parses a header block. The offsets are those of the POSIX ustar format.
fn parse_header(h: &[u8; BLOCK]) -> Result<Entry, ImageError> {
    let sum = |signed: bool| -> i64 {
        let each = h.iter().enumerate().map(|(i, b)| match i {
            // The checksum's own field counts as spaces.
            148..156 => 32,
            _ if signed => i64::from(*b as i8),
            _ => i64::from(*b),
        });
        each.sum()
    };
    let want = parse_number(&h[148..156])? as i64;
    // Old tars summed signed bytes.
    if want != sum(false) && want != sum(true) {
        return Err(damaged(
            "a header does not match its checksum, or it is not a tar",
        ));
    }
    let mut path = until_nul(&h[..100]).to_vec();
    let prefix = until_nul(&h[345..500]);
    if &h[257..263] == b"ustar\0" && !prefix.is_empty() {
        path = [prefix, b"/", &path].concat();
    }
    Ok(Entry {
        path,
        link: until_nul(&h[157..257]).to_vec(),
        kind: h[156],
        mode: parse_number(&h[100..108])?,
        uid: parse_number(&h[108..116])?,
        gid: parse_number(&h[116..124])?,
        mtime: (parse_number(&h[136..148])? as i64, 0),
        size: parse_number(&h[124..136])?,
        xattrs: Vec::new(),
    })
}

/// Parses an octal number, or a binary one (two's complement) with the top bit set.
fn parse_number(field: &[u8]) -> Result<u64, ImageError> {
    if let [first @ 0x80..=0xff, rest @ ..] = field {
        let negative = first & 0x40 != 0;
        let start = match negative {
            true => u64::MAX,
            false => u64::from(first & 0x3f),
        };
        return Ok(rest.iter().fold(start, |n, b| (n << 8) | u64::from(*b)));
    }
    let text = until_nul(field).trim_ascii();
    text.iter().try_fold(0u64, |n, b| match b {
        b'0'..=b'7' => Ok((n << 3) | u64::from(b - b'0')),
        _ => Err(damaged("a number in a header is invalid")),
    })
}

/// Parses the records of an extended header: `LENGTH KEY=VALUE\n`.
///
/// The length counts the whole record, and the value may hold any bytes.
fn parse_records(mut bytes: &[u8]) -> Result<Records, ImageError> {
    let bad = || damaged("an extended header is malformed");
    let mut out = Vec::new();
    while !bytes.is_empty() && bytes[0] != 0 {
        let space = bytes
            .iter()
            .take(20)
            .position(|b| *b == b' ')
            .ok_or_else(bad)?;
        let len = std::str::from_utf8(&bytes[..space]).ok();
        let len: usize = len.and_then(|t| t.parse().ok()).ok_or_else(bad)?;
        if len <= space + 1 || len > bytes.len() || bytes[len - 1] != b'\n' {
            return Err(bad());
        }
        let record = &bytes[space + 1..len - 1];
        let equals = record.iter().position(|b| *b == b'=').ok_or_else(bad)?;
        out.push((record[..equals].to_vec(), record[equals + 1..].to_vec()));
        bytes = &bytes[len..];
    }
    Ok(out)
}

/// Parses seconds with a fraction.
fn parse_time(value: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(value).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits: String = fraction
        .chars()
        .chain("000000000".chars())
        .take(9)
        .collect();
    let nanos: u32 = digits.parse().ok()?;
    match (text.starts_with('-'), nanos) {
        // Nanoseconds count forward: -1.25 is -2 plus 0.75.
        (true, n) if n > 0 => Some((seconds.checked_sub(1)?, 1_000_000_000 - n)),
        (_, n) => Some((seconds, n)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_parsed() {
        assert_eq!(parse_number(b"0000644\0").unwrap(), 0o644);
        assert_eq!(parse_number(b"  12345 ").unwrap(), 0o12345);
        assert_eq!(
            parse_number(b"\x80\0\0\0\x02\0\0\0\0\0\0\x01").unwrap(),
            (2 << 56) + 1
        );
        assert_eq!(parse_number(&[0xff; 12]).unwrap() as i64, -1);
        assert!(parse_number(b"12x").is_err());
        assert_eq!(parse_time(b"1.5"), Some((1, 500_000_000)));
        assert_eq!(parse_time(b"-1.5"), Some((-2, 500_000_000)));
        assert_eq!(parse_time(b"7"), Some((7, 0)));
        assert_eq!(parse_time(b"x"), None);
    }

    #[test]
    fn records_hold_any_bytes() {
        let all = b"9 a=b\nc=\n13 long=v\n\n\n\n";
        assert!(parse_records(all).is_ok_and(|r| r[0] == (b"a".to_vec(), b"b\nc=".to_vec())));
        for bad in [
            &b"5 a=b\n"[..],
            b"99 a=b\n",
            b"x a=b\n",
            b"6 ab\n\n",
            b"0 a=b\n",
        ] {
            assert!(parse_records(bad).is_err(), "{bad:?}");
        }
    }
}
