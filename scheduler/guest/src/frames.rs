//! Messages and chunks on a connection. A frame is its kind in a byte, its length in four, and then
//! JSON, or a chunk's name and bytes.

use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::{ChunkName, MAX_CHUNK_LEN};

const MESSAGE: u8 = 0;
const CHUNK: u8 = 1;
/// The longest frame that a host accepts.
pub const MAX_GUEST_FRAME: usize = ChunkName::LEN + MAX_CHUNK_LEN;

#[derive(Debug)]
pub enum Frame<T> {
    Message(T),
    Chunk(ChunkName, Vec<u8>),
}

fn send(mut to: impl Write, kind: u8, head: &[u8], rest: &[u8]) -> io::Result<()> {
    let len = u32::try_from(head.len() + rest.len()).map_err(io::Error::other)?;
    to.write_all(&[&[kind][..], &len.to_le_bytes(), head, rest].concat())
}

pub fn send_message(to: impl Write, message: &impl Serialize) -> io::Result<()> {
    send(to, MESSAGE, &[], &serde_json::to_vec(message)?)
}

pub fn send_chunk(to: impl Write, name: ChunkName, plain: &[u8]) -> io::Result<()> {
    send(to, CHUNK, &name.0, plain)
}

/// Reads exactly one frame, so that other bytes can follow it.
pub fn receive<T: DeserializeOwned>(mut from: impl Read, max_len: usize) -> io::Result<Frame<T>> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut head = [0; 5];
    from.read_exact(&mut head)?;
    let [kind, len @ ..] = head;
    let len = u32::from_le_bytes(len) as usize;
    if len > max_len {
        return Err(invalid(format!(
            "a frame of {len} bytes; at most {max_len} are accepted"
        )));
    }
    let mut body = vec![0; len];
    from.read_exact(&mut body)?;
    match (kind, body.split_first_chunk()) {
        (MESSAGE, _) => serde_json::from_slice(&body)
            .map(Frame::Message)
            .map_err(|e| {
                invalid(format!(
                    "an invalid message: {:.200}",
                    e.to_string().escape_debug().to_string()
                ))
            }),
        (CHUNK, Some((name, plain))) => Ok(Frame::Chunk(ChunkName(*name), plain.to_vec())),
        _ => Err(invalid(format!("an invalid frame of kind {kind}"))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::messages::{Reply, Report};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn damaged_frames_end_with_a_short_error(damage in prop::collection::vec(any::<(usize, u8)>(), 0..4)) {
            let mut bytes = Vec::new();
            send_chunk(&mut bytes, ChunkName([7; 32]), b"content").unwrap();
            send_message(&mut bytes, &Reply::<Report>::Wants(vec![ChunkName([7; 32])])).unwrap();
            send_message(&mut bytes, &Reply::Done(Report::default())).unwrap();
            let len = bytes.len();
            for (at, byte) in &damage {
                bytes[at % len] = *byte;
            }
            let (mut rest, mut frames) = (&bytes[..], 0);
            let error = loop {
                match receive::<Reply<Report>>(&mut rest, MAX_GUEST_FRAME) {
                    Ok(_) => frames += 1,
                    Err(e) => break e.to_string(),
                }
            };
            prop_assert!(frames == 3 || !damage.is_empty());
            prop_assert!(error.chars().count() < 250 && !error.contains(char::is_control));
        }
    }
}
