//! Frames of messages, and lists of names and bodies as bytes. Store nodes and their clients use
//! them through `wire`.

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::{MAX_FRAME, MAX_NAMES, Request, WireError};
use crate::ids::ChunkName;

/// Encodes a message as a frame: its length as a little-endian `u32`, then its protobuf bytes.
pub fn frame(message: &impl Message) -> Result<Bytes, WireError> {
    let len = message.encoded_len();
    if len > MAX_FRAME {
        return Err(WireError::TooLong { len: len as u64 });
    }
    let mut buf = BytesMut::with_capacity(4 + len);
    buf.extend_from_slice(&(len as u32).to_le_bytes());
    message
        .encode(&mut buf)
        .map_err(|e| WireError::Message(e.to_string()))?;
    Ok(buf.freeze())
}

/// Encodes a response with these bodies (`response::Bodies`) as a frame in pieces.
///
/// Equals [`frame`], but copies no body.
pub fn frame_bodies(bodies: Vec<Bytes>) -> Result<Vec<Bytes>, WireError> {
    use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
    // The protobuf tags of `response::Op::Bodies` and of its two fields.
    const OP_TAG: u32 = 6;
    const LENS_TAG: u32 = 1;
    const BODIES_TAG: u32 = 2;
    let total: u64 = bodies.iter().map(|b| b.len() as u64).sum();
    let mut lens = BytesMut::with_capacity(bodies.len() * 4);
    for body in &bodies {
        lens.extend_from_slice(&(body.len() as u32).to_le_bytes());
    }
    // Tags below 16 take one byte. An empty field is left out.
    let field_len = |len: u64| match len {
        0 => 0,
        len => 1 + encoded_len_varint(len) as u64 + len,
    };
    let inner = field_len(lens.len() as u64) + field_len(total);
    let outer = 1 + encoded_len_varint(inner) as u64 + inner;
    if outer > MAX_FRAME as u64 {
        return Err(WireError::TooLong { len: outer });
    }
    let mut head = BytesMut::with_capacity(32 + lens.len());
    head.extend_from_slice(&(outer as u32).to_le_bytes());
    let mut begin_field = |tag: u32, len: u64, bytes: &[u8]| {
        encode_key(tag, WireType::LengthDelimited, &mut head);
        encode_varint(len, &mut head);
        head.extend_from_slice(bytes);
    };
    begin_field(OP_TAG, inner, &[]);
    if !lens.is_empty() {
        begin_field(LENS_TAG, lens.len() as u64, &lens);
    }
    if total > 0 {
        begin_field(BODIES_TAG, total, &[]);
    }
    let mut pieces = Vec::with_capacity(1 + bodies.len());
    pieces.push(head.freeze());
    pieces.extend(bodies);
    Ok(pieces)
}

/// Encodes a request as a frame in pieces. `bodies` are those of a `request::Put`, whose own field
/// for them is empty. No body is copied.
pub fn frame_request(request: &Request, bodies: &[Bytes]) -> Result<Vec<Bytes>, WireError> {
    use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
    // The protobuf tags of `request::Op::Put` and of its field `bodies`.
    const OP_TAG: u32 = 3;
    const BODIES_TAG: u32 = 5;
    if bodies.is_empty() {
        return Ok(vec![frame(request)?]);
    }
    let total: u64 = bodies.iter().map(|b| b.len() as u64).sum();
    let mut head = vec![0; 4];
    head.extend(request.encode_to_vec());
    // Protobuf merges a second `Put` into the first one.
    encode_key(OP_TAG, WireType::LengthDelimited, &mut head);
    encode_varint(1 + encoded_len_varint(total) as u64 + total, &mut head);
    encode_key(BODIES_TAG, WireType::LengthDelimited, &mut head);
    encode_varint(total, &mut head);
    let len = head.len() as u64 - 4 + total;
    if len > MAX_FRAME as u64 {
        return Err(WireError::TooLong { len });
    }
    head[..4].copy_from_slice(&(len as u32).to_le_bytes());
    Ok([&[head.into()], bodies].concat())
}

/// Returns the length of a message from the first bytes of its frame.
pub fn frame_len(head: [u8; 4]) -> Result<usize, WireError> {
    let len = u32::from_le_bytes(head) as usize;
    if len > MAX_FRAME {
        return Err(WireError::TooLong { len: len as u64 });
    }
    Ok(len)
}

/// Decodes a message from the bytes of a frame, without its length.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, WireError> {
    M::decode(bytes).map_err(|e| WireError::Message(e.to_string()))
}

/// Converts a field of exactly `N` bytes to an array. `what` is the whole error message.
pub fn array<const N: usize>(bytes: &[u8], what: &'static str) -> Result<[u8; N], WireError> {
    bytes.try_into().map_err(|_| WireError::Field(what))
}

pub fn join_names<'a>(names: impl IntoIterator<Item = &'a ChunkName>) -> Bytes {
    let mut out = BytesMut::new();
    for name in names {
        out.extend_from_slice(&name.0);
    }
    out.freeze()
}

/// Splits concatenated names.
pub fn split_names(bytes: &[u8]) -> Result<Vec<ChunkName>, WireError> {
    let (names, rest) = bytes.as_chunks::<32>();
    if !rest.is_empty() {
        return Err(WireError::Field(
            "a list of names is not a whole number of them",
        ));
    }
    if names.len() > MAX_NAMES {
        return Err(WireError::TooMany {
            items: "names in one request",
            len: names.len(),
            limit: MAX_NAMES,
        });
    }
    Ok(names.iter().map(|n| ChunkName(*n)).collect())
}

/// Returns the lengths of bodies, and the concatenated bodies. A single body is not copied.
pub fn join_bodies<'a>(bodies: impl Iterator<Item = &'a Bytes> + Clone) -> (Bytes, Bytes) {
    let mut first = bodies.clone();
    if let (Some(body), None) = (first.next(), first.next()) {
        let lens = Bytes::copy_from_slice(&(body.len() as u32).to_le_bytes());
        return (lens, body.clone());
    }
    let (mut lens, mut all) = (
        BytesMut::new(),
        BytesMut::with_capacity(bodies.clone().map(Bytes::len).sum()),
    );
    for body in bodies {
        lens.extend_from_slice(&(body.len() as u32).to_le_bytes());
        all.extend_from_slice(body);
    }
    (lens.freeze(), all.freeze())
}

/// Splits concatenated bodies. They share the memory of `all`.
pub fn split_bodies(lens: &[u8], mut all: Bytes) -> Result<Vec<Bytes>, WireError> {
    let (lens, rest) = lens.as_chunks::<4>();
    if !rest.is_empty() {
        return Err(WireError::Field(
            "a list of lengths is not a whole number of them",
        ));
    }
    if lens.len() > MAX_NAMES {
        return Err(WireError::TooMany {
            items: "bodies in one message",
            len: lens.len(),
            limit: MAX_NAMES,
        });
    }
    let mut bodies = Vec::with_capacity(lens.len());
    for len in lens {
        let len = u32::from_le_bytes(*len) as usize;
        if len > all.len() {
            return Err(WireError::Field(
                "the bodies are shorter than their lengths say",
            ));
        }
        bodies.push(all.split_to(len));
    }
    if !all.is_empty() {
        return Err(WireError::Field(
            "the bodies are longer than their lengths say",
        ));
    }
    Ok(bodies)
}

#[cfg(test)]
mod tests {
    use super::super::{Response, request, response};
    use super::*;

    #[test]
    fn bodies_join_and_split() {
        let bodies = [
            Bytes::from_static(b"ab"),
            Bytes::new(),
            Bytes::from_static(b"c"),
        ];
        let (lens, all) = join_bodies(bodies.iter());
        assert_eq!(split_bodies(&lens, all.clone()).unwrap(), bodies);
        assert!(split_bodies(&lens[..11], all.clone()).is_err());
        assert!(split_bodies(&lens[..8], all.clone()).is_err());
        assert!(split_bodies(&lens, all.slice(..2)).is_err());
    }

    #[test]
    fn frames_are_bounded() {
        let request = Request::from(request::Op::PutImage(request::PutImage {
            name: "x".into(),
            record: vec![0; MAX_FRAME].into(),
            ..request::PutImage::default()
        }));
        assert!(matches!(frame(&request), Err(WireError::TooLong { .. })));
        assert!(frame_len((MAX_FRAME as u32 + 1).to_le_bytes()).is_err());
        let ok = Request::from(request::Op::Status(request::Status {}));
        let bytes = frame(&ok).unwrap();
        assert_eq!(
            frame_len(bytes[..4].try_into().unwrap()).unwrap(),
            bytes.len() - 4
        );
        assert_eq!(decode::<Request>(bytes.slice(4..)).unwrap(), ok);
        assert!(decode::<Request>(Bytes::from_static(b"\xff\xff\xff")).is_err());
    }

    #[test]
    fn put_in_pieces_decodes_to_the_whole_put() {
        let pieces = [vec![1; 3], vec![], vec![7; 70_000]].map(Bytes::from);
        let (lens, all) = join_bodies(pieces.iter());
        let build = |bodies| Request {
            relays: 2,
            ..Request::from(request::Op::Put(request::Put {
                lens: lens.clone(),
                bodies,
                follows_splits: true,
                ..request::Put::default()
            }))
        };
        let frame = Bytes::from(
            frame_request(&build(Bytes::new()), &pieces)
                .unwrap()
                .concat(),
        );
        assert_eq!(frame[..4], (frame.len() as u32 - 4).to_le_bytes());
        assert!(decode::<Request>(frame.slice(4..)).unwrap() == build(all));
        let much = vec![Bytes::from(vec![1; 1 << 20]); 17];
        assert!(frame_request(&build(Bytes::new()), &much).is_err());
    }

    #[test]
    fn bodies_in_pieces_are_the_same_frame() {
        for bodies in [
            vec![],
            vec![Bytes::new()],
            vec![
                Bytes::from_static(b"a"),
                Bytes::new(),
                Bytes::from(vec![7; 70_000]),
            ],
            vec![Bytes::from(vec![1; 1 << 20]); 9],
        ] {
            let (lens, all) = join_bodies(bodies.iter());
            let whole = response::Op::Bodies(response::Bodies { lens, bodies: all });
            let whole = frame(&Response::from(whole)).unwrap();
            assert!(frame_bodies(bodies).unwrap().concat() == whole);
        }
        let much = vec![Bytes::from(vec![1; 1 << 20]); 17];
        assert!(matches!(frame_bodies(much), Err(WireError::TooLong { .. })));
    }
}
