//! Follows the packets between an SFTP client and its server, for `sftp`. The server,
//! `scheduler/init/src/ssh/sftp.rs`, answers each request once and in order.

use std::collections::VecDeque;

use bytes::BytesMut;
use tokio_util::codec::{Decoder, LengthDelimitedCodec};

use crate::{Result, fail};

const LENGTH_BYTES: usize = 4;
/// The server's own limit is lower.
const MAX_PACKET: usize = 1 << 20;

const CLOSE: u8 = 4;
const STATUS: u8 = 101;
const HANDLE: u8 = 102;

/// Cuts a stream that arrives in pieces of any size into packets.
pub(crate) struct PacketReader {
    codec: LengthDelimitedCodec,
    unread: BytesMut,
}

impl Default for PacketReader {
    fn default() -> Self {
        let codec = LengthDelimitedCodec::builder()
            .max_frame_length(MAX_PACKET)
            .length_adjustment(LENGTH_BYTES as isize)
            .num_skip(0)
            .new_codec();
        let unread = BytesMut::new();
        Self { codec, unread }
    }
}

impl PacketReader {
    /// Returns the packets that `piece` completes, each with its length in front.
    pub(crate) fn push(&mut self, piece: &[u8]) -> Result<Vec<BytesMut>> {
        self.unread.extend_from_slice(piece);
        let packets = std::iter::from_fn(|| self.codec.decode(&mut self.unread).transpose());
        let packets = packets.collect::<std::io::Result<_>>();
        packets.map_err(|_| fail(format!("an SFTP packet has more than {MAX_PACKET} bytes")))
    }
}

/// An empty packet of the server precedes each reply that has to wait for a checkpoint.
pub(crate) fn is_mark(packet: &[u8]) -> bool {
    packet.len() == LENGTH_BYTES
}

/// The state that a client has in its server.
#[derive(Default)]
pub(crate) struct Traffic {
    requests: PacketReader,
    /// For each request without a reply: whether it closes a handle.
    unanswered: VecDeque<bool>,
    open_handles: usize,
}

impl Traffic {
    pub(crate) fn note_input(&mut self, piece: &[u8]) -> Result<()> {
        let requests = self.requests.push(piece)?;
        let is_close = |request: &BytesMut| request.get(LENGTH_BYTES) == Some(&CLOSE);
        self.unanswered.extend(requests.iter().map(is_close));
        Ok(())
    }

    /// Notes a reply that the client has got.
    pub(crate) fn note_reply(&mut self, reply: &[u8]) {
        let answers_close = self.unanswered.pop_front() == Some(true);
        match reply[LENGTH_BYTES..] {
            [HANDLE, ..] => self.open_handles += 1,
            // After the id of the request, the status 0 means success.
            [STATUS, _, _, _, _, 0, 0, 0, 0, ..] if answers_close => {
                self.open_handles = self.open_handles.saturating_sub(1);
            }
            _ => {}
        }
    }

    /// Returns whether a new server could take over without the client's noticing.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.unread.is_empty() && self.unanswered.is_empty() && self.open_handles == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_packet(kind: u8, last: u8) -> [u8; 13] {
        [0, 0, 0, 9, kind, 0, 0, 0, 1, 0, 0, 0, last]
    }

    #[test]
    fn mark_is_found_before_its_reply_however_the_stream_is_cut() {
        let packets: [&[u8]; 3] = [&[0, 0, 0, 5, 0, 0, 0, 0, 0], &[0; 4], &[0, 0, 0, 1, 7]];
        assert_eq!(packets.map(is_mark), [false, true, false]);
        let stream = packets.concat();
        for size in 1..=stream.len() {
            let mut reader = PacketReader::default();
            let pieces = stream.chunks(size);
            let found = Vec::from_iter(pieces.flat_map(|piece| reader.push(piece).unwrap()));
            assert_eq!(found, packets);
        }
        assert!(PacketReader::default().push(&[1, 0, 0, 0]).is_err());
    }

    #[test]
    fn session_is_idle_only_without_requests_and_handles() {
        const OPEN: u8 = 3;
        const WRITE: u8 = 6;
        let mut traffic = Traffic::default();
        for (request, reply, is_idle) in [
            (OPEN, build_packet(STATUS, 2), true),
            (OPEN, build_packet(HANDLE, 0), false),
            (WRITE, build_packet(STATUS, 0), false),
            (CLOSE, build_packet(STATUS, 4), false),
            (CLOSE, build_packet(STATUS, 0), true),
        ] {
            for byte in build_packet(request, 0) {
                traffic.note_input(&[byte]).unwrap();
                assert!(!traffic.is_idle());
            }
            traffic.note_reply(&reply);
            assert_eq!(traffic.is_idle(), is_idle, "{request} {reply:?}");
        }
    }
}
