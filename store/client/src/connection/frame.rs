//! Frames on a QUIC stream: a length, then that many bytes. Used by clients and nodes.

use bytes::Bytes;
use quinn::{ReadError, ReadExactError, RecvStream};
use tidepool_proto::wire::{self, WireError};

use super::buffers;

/// The number of bytes of a message that are read before memory is reserved for it.
pub const HEAD: usize = 64 << 10;

/// A frame that could not be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The peer sent an invalid frame.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The connection failed.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Reads one frame of at most [`wire::MAX_FRAME`] bytes.
pub async fn read(stream: &mut RecvStream) -> Result<Bytes, FrameError> {
    read_counting(stream, || {}).await
}

/// Like [`read`]. Calls `on_part` for each part that arrives.
pub(crate) async fn read_counting(
    stream: &mut RecvStream,
    on_part: impl FnMut(),
) -> Result<Bytes, FrameError> {
    let len = read_len(stream).await?;
    read_parts(stream, len, on_part).await
}

/// Reads and checks the length at the start of a frame.
pub async fn read_len(stream: &mut RecvStream) -> Result<usize, FrameError> {
    let mut head = [0u8; 4];
    match stream.read_exact(&mut head).await {
        Ok(()) => {}
        Err(ReadExactError::FinishedEarly(_)) => return Err(WireError::Truncated.into()),
        Err(ReadExactError::ReadError(e)) => return Err(e.into()),
    }
    Ok(wire::frame_len(head)?)
}

/// Reads the content of a frame. `len` comes from [`read_len`], which checks the limit.
pub async fn read_body(stream: &mut RecvStream, len: usize) -> Result<Bytes, FrameError> {
    read_parts(stream, len, || {}).await
}

/// Like [`read_body`]. Waits for `reserve` when the first [`HEAD`] bytes are here, and returns its
/// result too.
pub async fn read_reserved_body<R>(
    stream: &mut RecvStream,
    len: usize,
    reserve: impl Future<Output = R>,
) -> Result<(Bytes, R), FrameError> {
    let mut buf = Vec::with_capacity(len.min(HEAD));
    read_up_to(stream, len.min(HEAD), &mut buf, || {}).await?;
    let reserved = reserve.await;
    buf.reserve_exact(len - buf.len());
    read_up_to(stream, len, &mut buf, || {}).await?;
    Ok((buf.into(), reserved))
}

/// The buffer is allocated at full size, so nothing is copied twice. Pages that no byte arrives for
/// stay untouched: a peer that announces too much costs no memory.
async fn read_parts(
    stream: &mut RecvStream,
    len: usize,
    on_part: impl FnMut(),
) -> Result<Bytes, FrameError> {
    let mut buf = buffers::take(len.min(wire::MAX_FRAME));
    read_up_to(stream, len, &mut buf, on_part).await?;
    Ok(buffers::share(buf))
}

/// Fills a buffer until it has `len` bytes.
async fn read_up_to(
    stream: &mut RecvStream,
    len: usize,
    buf: &mut Vec<u8>,
    mut on_part: impl FnMut(),
) -> Result<(), FrameError> {
    while buf.len() < len {
        match stream.read_chunk(len - buf.len(), true).await? {
            Some(chunk) => {
                on_part();
                buf.extend_from_slice(&chunk.bytes);
            }
            None => return Err(WireError::Truncated.into()),
        }
    }
    Ok(())
}
