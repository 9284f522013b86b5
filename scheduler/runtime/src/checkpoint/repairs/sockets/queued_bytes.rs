//! The bytes that wait in sockets, in one file beside the images. `tcp` and `unix_clients` use it.

use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Absent if no bytes wait.
const FILE: &str = "queued-bytes.bin";
/// Limit of the bytes of one socket, which the host holds in memory.
pub(crate) const MAX_QUEUE_BYTES: usize = 256 << 20;

/// A part of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    start: u64,
    len: usize,
}

impl Span {
    pub(crate) fn is_empty(self) -> bool {
        self.len == 0
    }
}

/// The file of one dump.
pub(crate) struct QueuedBytes {
    path: PathBuf,
}

impl QueuedBytes {
    pub(crate) fn new(images: &Path) -> Self {
        Self {
            path: images.join(FILE),
        }
    }

    pub(crate) fn append(&self, bytes: &[u8]) -> io::Result<Span> {
        if bytes.is_empty() {
            return Ok(Span::default());
        }
        if bytes.len() > MAX_QUEUE_BYTES {
            let text = format!("more than {MAX_QUEUE_BYTES} bytes wait in one socket");
            return Err(io::Error::other(text));
        }
        let mut options = fs::OpenOptions::new();
        let mut file = options.append(true).create(true).open(&self.path)?;
        let (start, len) = (file.metadata()?.len(), bytes.len());
        file.write_all(bytes)?;
        Ok(Span { start, len })
    }

    pub(crate) fn read(&self, span: Span) -> io::Result<Vec<u8>> {
        if span.len > MAX_QUEUE_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; span.len];
        if !span.is_empty() {
            fs::File::open(&self.path)?.read_exact_at(&mut bytes, span.start)?;
        }
        Ok(bytes)
    }
}
