//! The fields of the packets of SFTP, version 3 (draft-ietf-secsh-filexfer-02). `sftp` reads
//! requests and builds replies with them. Paths are bytes, as they are for the kernel.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const HAS_SIZE: u32 = 1;
const HAS_OWNER: u32 = 2;
const HAS_MODE: u32 = 4;
const HAS_TIMES: u32 = 8;

/// The attributes of a file that a request wants to set.
pub(super) struct Attributes {
    pub(super) size: Option<u64>,
    /// The user and the group.
    pub(super) owner: Option<(u32, u32)>,
    pub(super) mode: Option<u32>,
    /// The times of access and of modification, in seconds.
    pub(super) times: Option<(u32, u32)>,
}

/// The fields of a request that are not read yet.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, count: usize) -> io::Result<&'a [u8]> {
        let parts = self.0.split_at_checked(count);
        let too_short = || io::Error::new(ErrorKind::InvalidData, "the request is too short");
        let (taken, rest) = parts.ok_or_else(too_short)?;
        self.0 = rest;
        Ok(taken)
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.take(N)?.try_into().map_err(io::Error::other)
    }

    pub(super) fn read_u8(&mut self) -> io::Result<u8> {
        self.read_array().map(u8::from_be_bytes)
    }

    pub(super) fn read_u32(&mut self) -> io::Result<u32> {
        self.read_array().map(u32::from_be_bytes)
    }

    pub(super) fn read_u64(&mut self) -> io::Result<u64> {
        self.read_array().map(u64::from_be_bytes)
    }

    pub(super) fn read_bytes(&mut self) -> io::Result<&'a [u8]> {
        let count = self.read_u32()?;
        self.take(count as usize)
    }

    pub(super) fn read_path(&mut self) -> io::Result<&'a Path> {
        Ok(Path::new(OsStr::from_bytes(self.read_bytes()?)))
    }

    fn read_pair(&mut self) -> io::Result<(u32, u32)> {
        Ok((self.read_u32()?, self.read_u32()?))
    }

    /// Reads attributes, which are the last field of each request that has them.
    pub(super) fn read_attributes(&mut self) -> io::Result<Attributes> {
        let flags = self.read_u32()?;
        let has = |flag: u32| flags & flag != 0;
        let size = has(HAS_SIZE).then(|| self.read_u64()).transpose()?;
        let owner = has(HAS_OWNER).then(|| self.read_pair()).transpose()?;
        let mode = has(HAS_MODE).then(|| self.read_u32()).transpose()?;
        let times = has(HAS_TIMES).then(|| self.read_pair()).transpose()?;
        Ok(Attributes {
            size,
            owner,
            mode: mode.map(|mode| mode & 0o7777),
            times,
        })
    }
}

/// A reply without its length.
pub(super) struct Reply(pub(super) Vec<u8>);

impl Reply {
    /// `id` is that of the request.
    pub(super) fn new(kind: u8, id: u32) -> Self {
        Self(vec![kind]).add_u32(id)
    }

    pub(super) fn add_u32(mut self, value: u32) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn add_u64(mut self, value: u64) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn add_bytes(self, bytes: &[u8]) -> Self {
        let mut reply = self.add_u32(bytes.len() as u32);
        reply.0.extend_from_slice(bytes);
        reply
    }

    pub(super) fn add_attributes(self, of: &Metadata) -> Self {
        let seconds = |time: i64| time.clamp(0, u32::MAX.into()) as u32;
        let (accessed, modified) = (seconds(of.atime()), seconds(of.mtime()));
        let flags = HAS_SIZE | HAS_OWNER | HAS_MODE | HAS_TIMES;
        let rest = [of.uid(), of.gid(), of.mode(), accessed, modified];
        let start = self.add_u32(flags).add_u64(of.len());
        rest.into_iter().fold(start, Self::add_u32)
    }
}

/// Formats a mode as `ls -l` does.
pub(super) fn format_mode(mode: u32) -> String {
    let mut letters = *b"?rwxrwxrwx";
    letters[0] = b"?pc?d?b?-?l?s???"[((mode >> 12) & 15) as usize];
    for (place, letter) in letters.iter_mut().enumerate().skip(1) {
        if mode & (0o1000 >> place) == 0 {
            *letter = b'-';
        }
    }
    for (bit, place, mark) in [(0o4000, 3, b's'), (0o2000, 6, b's'), (0o1000, 9, b't')] {
        if mode & bit != 0 {
            letters[place] = match letters[place] {
                b'x' => mark,
                _ => mark.to_ascii_uppercase(),
            };
        }
    }
    String::from_utf8_lossy(&letters).into_owned()
}

/// Formats a time as `ls -l` does for an old file, in UTC.
pub(super) fn format_date(seconds: i64) -> String {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    // SAFETY: zeros are a valid `tm`, and both pointers are to values that outlive the call.
    let date = unsafe {
        let mut date: libc::tm = std::mem::zeroed();
        libc::gmtime_r(&seconds, &mut date);
        date
    };
    let month = MONTHS.get(date.tm_mon as usize).unwrap_or(&"Jan");
    format!("{month} {:2}  {}", date.tm_mday, 1900 + date.tm_year)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_and_dates_look_as_in_ls() {
        assert_eq!(format_mode(0o100644), "-rw-r--r--");
        assert_eq!(format_mode(0o41777), "drwxrwxrwt");
        assert_eq!(format_mode(0o106744), "-rwsr-Sr--");
        assert_eq!(format_mode(0o120777), "lrwxrwxrwx");
        assert_eq!(format_date(951_782_400), "Feb 29  2000");
    }

    #[test]
    fn field_that_is_longer_than_its_request_is_an_error() {
        assert!(Fields(&[0, 0, 0, 2, b'a']).read_bytes().is_err());
        assert!(Fields(&[0, 0, 0, 1]).read_attributes().is_err());
    }
}
