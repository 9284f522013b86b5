//! Reads and writes HTTP/1 messages on a stream, for the sides of both the client and the server.

use std::io::{self, ErrorKind};

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Frame;
use tidepool_model_proxy::Body;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::head::{Framing, begins_head, encode_last_chunk, parse_trailers};

const MAX_HEAD_BYTES: usize = 512 << 10;
const MAX_HEAD_LINES: usize = 10_000;
const READ_BYTES: usize = 128 << 10;
/// Smaller parts of a message are written together.
const GATHERED_BYTES: usize = 16 << 10;

/// The unread part of a body.
#[derive(Clone, Copy)]
pub(crate) enum Rest {
    Bytes(u64),
    ChunkSize,
    Chunk(u64),
    All,
}

impl From<Framing> for Rest {
    fn from(framing: Framing) -> Self {
        match framing {
            Framing::Length(length) => Self::Bytes(length),
            Framing::Chunked => Self::ChunkSize,
            Framing::UntilClose => Self::All,
        }
    }
}

/// The text says what a message has that cannot be read.
pub(crate) fn describe_malformed(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, text)
}

pub(crate) fn is_malformed(error: &io::Error) -> bool {
    error.kind() == ErrorKind::InvalidInput
}

pub(crate) struct Reader<R> {
    source: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self {
            source,
            buffer: BytesMut::new(),
        }
    }

    /// Returns false at the end of the stream.
    async fn read_more(&mut self) -> io::Result<bool> {
        if self.buffer.capacity() - self.buffer.len() < GATHERED_BYTES {
            self.buffer.reserve(READ_BYTES);
        }
        Ok(self.source.read_buf(&mut self.buffer).await? > 0)
    }

    /// Returns false at the end of the stream. It may be cancelled.
    pub(crate) async fn wait_for_bytes(&mut self) -> io::Result<bool> {
        Ok(!self.buffer.is_empty() || self.read_more().await?)
    }

    /// Skips the empty lines that some programs send after a body. It may be cancelled.
    pub(crate) async fn wait_for_message(&mut self) -> io::Result<bool> {
        while self.wait_for_bytes().await? {
            if !b"\r\n".contains(&self.buffer[0]) {
                return Ok(true);
            }
            self.buffer.advance(1);
        }
        Ok(false)
    }

    /// Returns whether the next response has a head.
    pub(crate) async fn has_head(&mut self) -> io::Result<bool> {
        if !self.wait_for_message().await? {
            return Err(describe_end());
        }
        while self.buffer.len() < "HTTP/".len() && self.read_more().await? {}
        Ok(begins_head(&self.buffer))
    }

    /// Returns a line without its end, which may lack the carriage return.
    async fn read_line(&mut self, max_bytes: usize) -> io::Result<Bytes> {
        let mut searched = 0;
        loop {
            let found = memchr::memchr(b'\n', &self.buffer[searched..]);
            searched = found.map_or(self.buffer.len(), |at| searched + at);
            if searched > max_bytes {
                return Err(describe_malformed("a head of over 512 KiB"));
            }
            if found.is_some() {
                let line = self.buffer.split_to(searched + 1).freeze();
                return Ok(line.slice(..searched - usize::from(line.ends_with(b"\r\n"))));
            }
            if !self.read_more().await? {
                return Err(describe_end());
            }
        }
    }

    /// Reads the lines up to an empty one.
    pub(crate) async fn read_head(&mut self) -> io::Result<Vec<Bytes>> {
        let (mut lines, mut left) = (Vec::new(), MAX_HEAD_BYTES);
        while lines.len() <= MAX_HEAD_LINES {
            let line = self.read_line(left).await?;
            if line.is_empty() {
                return Ok(lines);
            }
            left -= line.len();
            lines.push(line);
        }
        Err(describe_malformed("over 10,000 headers"))
    }

    async fn read_data(&mut self, left: &mut u64) -> io::Result<Option<Frame<Bytes>>> {
        if !self.wait_for_bytes().await? {
            return Err(describe_end());
        }
        let count = (*left).min(self.buffer.len() as u64);
        *left -= count;
        Ok(Some(Frame::data(
            self.buffer.split_to(count as usize).freeze(),
        )))
    }

    /// Returns `None` at the end of the body.
    pub(crate) async fn read_frame(&mut self, rest: &mut Rest) -> io::Result<Option<Frame<Bytes>>> {
        loop {
            *rest = match rest {
                Rest::Bytes(0) => return Ok(None),
                Rest::Chunk(0) if self.read_line(MAX_HEAD_BYTES).await?.is_empty() => {
                    Rest::ChunkSize
                }
                Rest::Chunk(0) => return Err(describe_malformed("a chunk beyond its size")),
                Rest::Bytes(left) | Rest::Chunk(left) => return self.read_data(left).await,
                Rest::All if self.wait_for_bytes().await? => {
                    return Ok(Some(Frame::data(self.buffer.split().freeze())));
                }
                Rest::All => Rest::Bytes(0),
                Rest::ChunkSize => match parse_chunk_size(&self.read_line(MAX_HEAD_BYTES).await?) {
                    None => return Err(describe_malformed("a chunk without a size")),
                    Some(0) => {
                        *rest = Rest::Bytes(0);
                        return self.read_trailers().await;
                    }
                    Some(size) => Rest::Chunk(size),
                },
            };
        }
    }

    async fn read_trailers(&mut self) -> io::Result<Option<Frame<Bytes>>> {
        // Some servers close in place of the last empty line.
        if !self.wait_for_bytes().await? {
            return Ok(None);
        }
        let trailers = parse_trailers(&self.read_head().await?);
        Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)))
    }

    /// Drops all bytes up to the end of the stream.
    pub(crate) async fn discard_rest(&mut self) {
        while let Ok(Some(_)) = self.read_frame(&mut Rest::All).await {}
    }
}

fn describe_end() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the connection closed too early")
}

fn parse_chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.split(|byte| *byte == b';').next()?.trim_ascii();
    let size = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    size.filter(|_| digits.iter().all(u8::is_ascii_hexdigit))
}

/// Writes a head and its body. Of a broken body, it writes all that has come, but no end.
pub(crate) async fn write_message(
    writer: &mut (impl AsyncWrite + Unpin),
    head: Vec<u8>,
    mut framing: Framing,
    mut body: Body,
) -> io::Result<()> {
    let (mut gathered, mut trailers) = (head, HeaderMap::new());
    let ended = loop {
        let ready = body.frame().now_or_never();
        let next = match ready {
            Some(next) => next,
            None => {
                flush(writer, &mut gathered).await?;
                body.frame().await
            }
        };
        let mut data = match next.map(|frame| frame.map(Frame::into_data)) {
            None => break Ok(()),
            Some(Err(e)) => break Err(e),
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(frame))) => {
                trailers = frame.into_trailers().unwrap_or_default();
                continue;
            }
        };
        if let Framing::Length(left) = &mut framing {
            data.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= data.len() as u64;
        }
        let is_chunk = framing == Framing::Chunked && !data.is_empty();
        if is_chunk {
            gathered.extend_from_slice(format!("{:x}\r\n", data.len()).as_bytes());
        }
        if gathered.len() + data.len() > GATHERED_BYTES {
            flush(writer, &mut gathered).await?;
            writer.write_all(&data).await?;
        } else {
            gathered.extend_from_slice(&data);
        }
        if is_chunk {
            gathered.extend_from_slice(b"\r\n");
        }
    };
    if framing == Framing::Chunked && ended.is_ok() {
        gathered.extend(encode_last_chunk(&trailers));
    }
    flush(writer, &mut gathered).await?;
    match framing {
        Framing::Length(1..) => ended.and(Err(describe_end())),
        _ => ended,
    }
}

async fn flush(writer: &mut (impl AsyncWrite + Unpin), gathered: &mut Vec<u8>) -> io::Result<()> {
    writer.write_all(gathered).await?;
    gathered.clear();
    writer.flush().await
}
