//! Reads a file in pieces and skips its holes, for captures, dumps and imports of directories.

use std::os::fd::BorrowedFd;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::sys::{self, Stat};

/// The most bytes of one piece.
const MAX_PART: usize = 1 << 20;

/// A piece of a file.
pub(crate) enum FilePart<'a> {
    Data { at: u64, bytes: &'a [u8] },
    Hole { len: u64 },
}

/// A failed read of a file.
pub(crate) enum ReadError<E> {
    Io(Errno),
    /// The file is shorter than its status said.
    Truncated,
    /// The callback failed.
    Consumer(E),
}

impl<E> From<Errno> for ReadError<E> {
    fn from(e: Errno) -> Self {
        match e {
            // A seek began beyond the end of the file.
            Errno::NXIO => ReadError::Truncated,
            e => ReadError::Io(e),
        }
    }
}

/// Calls `consume` with each piece of an open file, in order. `buf` is reused between files.
pub(crate) fn read_parts<E>(
    fd: BorrowedFd<'_>,
    stat: &Stat,
    buf: &mut Vec<u8>,
    mut consume: impl FnMut(FilePart<'_>) -> Result<(), E>,
) -> Result<(), ReadError<E>> {
    for_each_extent(fd, stat, |extent| {
        let (mut at, len) = match extent {
            Extent::Hole { len } => {
                return consume(FilePart::Hole { len }).map_err(ReadError::Consumer);
            }
            Extent::Data { at, len } => (at, len),
        };
        let end = at + len;
        while at < end {
            let n = ((end - at) as usize).min(MAX_PART);
            buf.resize(buf.len().max(n), 0);
            if !sys::read_exact_at(fd, &mut buf[..n], at)? {
                return Err(ReadError::Truncated);
            }
            let bytes = &buf[..n];
            consume(FilePart::Data { at, bytes }).map_err(ReadError::Consumer)?;
            at += n as u64;
        }
        Ok(())
    })
}

/// A range of a file that may hold data, or does not.
enum Extent {
    Data { at: u64, len: u64 },
    Hole { len: u64 },
}

fn for_each_extent<E: From<Errno>>(
    fd: BorrowedFd<'_>,
    stat: &Stat,
    mut each: impl FnMut(Extent) -> Result<(), E>,
) -> Result<(), E> {
    let size = stat.size;
    // The allocated blocks cover the whole size: no hole is worth looking for.
    if stat.blocks.saturating_mul(512) >= size {
        return match size {
            0 => Ok(()),
            _ => each(Extent::Data { at: 0, len: size }),
        };
    }
    let mut at = 0;
    while at < size {
        let data = match seek(fd, SeekFrom::Data(at)) {
            Ok(data) => data.min(size),
            // No data follows, or the file has shrunk: only a later `stat` tells which.
            Err(Errno::NXIO) => size,
            // The file system does not report holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => {
                let len = size - at;
                return each(Extent::Data { at, len });
            }
            Err(e) => return Err(e.into()),
        };
        if data > at {
            each(Extent::Hole { len: data - at })?;
        }
        if data >= size {
            break;
        }
        let end = seek(fd, SeekFrom::Hole(data))?.min(size);
        // An empty extent would make this loop spin: take the rest as data.
        let end = if end <= data { size } else { end };
        each(Extent::Data {
            at: data,
            len: end - data,
        })?;
        at = end;
    }
    Ok(())
}
