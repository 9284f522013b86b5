//! The handshake by a shared key, and authenticated frames. Init's `connection.rs` is the server;
//! `init_client` of `scheduler/runtime` is the client.
//!
//! The server sends a version and a nonce. The client answers with its own nonce and a keyed hash
//! of both, and the server with another hash. Then each direction has its own key and frame
//! counter, so nobody can replay, reorder or reflect a frame.

use crate::aligned_hasher::AlignedHasher;
use crate::{MAX_FRAME, PROTOCOL_VERSION};

/// The key that both ends hold.
pub type Key = [u8; 32];
/// The length of [`Handshake::server_hello`] in bytes.
pub const SERVER_HELLO: usize = NONCE_AT + 32;
/// The length of the client's proof in bytes: its nonce and a keyed hash, 32 each.
pub const CLIENT_PROOF: usize = 64;
/// The length of the server's proof in bytes.
pub const SERVER_PROOF: usize = 32;

const MAGIC: &[u8; 7] = b"TPINIT\0";
/// Offsets in the server's hello, which is `MAGIC`, one byte of version, and the nonce.
const VERSION_AT: usize = MAGIC.len();
const NONCE_AT: usize = VERSION_AT + 1;
const MAC_BYTES: usize = 16;
const HEADER_BYTES: usize = 4;

/// The reason why a peer or a frame is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The peer does not speak this protocol.
    #[error("the peer is not tidepool-init")]
    NotInit,
    /// The peer speaks another version of this protocol.
    #[error(
        "init speaks protocol version {0}, and this host version {PROTOCOL_VERSION}; upgrade the \
         host if it is older, or renew init with `tidepool restore --force --files-only`"
    )]
    Version(u8),
    /// The peer does not hold the key, or somebody changed its bytes.
    #[error("the peer does not hold the sandbox's key")]
    Forged,
    /// A frame is longer than [`MAX_FRAME`].
    #[error("a frame is longer than {MAX_FRAME} bytes")]
    TooLong,
}

/// The two nonces of a connection.
#[derive(Clone, Copy)]
pub struct Handshake {
    server: [u8; 32],
    client: [u8; 32],
}

impl Handshake {
    fn compute_mac(&self, key: &Key, label: &str) -> blake3::Hash {
        let mut h = blake3::Hasher::new_keyed(key);
        h.update(label.as_bytes());
        h.update(&[PROTOCOL_VERSION]);
        h.update(&self.server);
        h.update(&self.client);
        h.finalize()
    }

    /// Builds the server's first message.
    pub fn server_hello(nonce: &[u8; 32]) -> [u8; SERVER_HELLO] {
        let mut out = [0; SERVER_HELLO];
        out[..VERSION_AT].copy_from_slice(MAGIC);
        out[VERSION_AT] = PROTOCOL_VERSION;
        out[NONCE_AT..].copy_from_slice(nonce);
        out
    }

    /// Answers the server's first message with the client's proof.
    pub fn answer_hello(
        key: &Key,
        hello: &[u8; SERVER_HELLO],
        nonce: [u8; 32],
    ) -> Result<(Self, [u8; CLIENT_PROOF]), AuthError> {
        if &hello[..VERSION_AT] != MAGIC {
            return Err(AuthError::NotInit);
        }
        let version = hello[VERSION_AT];
        if version != PROTOCOL_VERSION {
            return Err(AuthError::Version(version));
        }
        let server = hello[NONCE_AT..]
            .try_into()
            .map_err(|_| AuthError::NotInit)?;
        let this = Self {
            server,
            client: nonce,
        };
        let mut out = [0; CLIENT_PROOF];
        out[..32].copy_from_slice(&nonce);
        out[32..].copy_from_slice(this.compute_mac(key, "client").as_bytes());
        Ok((this, out))
    }

    /// Checks the client's proof and returns the server's.
    pub fn check_client(
        key: &Key,
        nonce: [u8; 32],
        proof: &[u8; CLIENT_PROOF],
    ) -> Result<(Self, [u8; SERVER_PROOF]), AuthError> {
        let (client, tag) = proof.split_at(32);
        let client = client.try_into().map_err(|_| AuthError::Forged)?;
        let this = Self {
            server: nonce,
            client,
        };
        // `Hash` compares in constant time.
        if this.compute_mac(key, "client") != *tag {
            return Err(AuthError::Forged);
        }
        Ok((this, *this.compute_mac(key, "server").as_bytes()))
    }

    /// Checks the server's proof.
    pub fn check_server(&self, key: &Key, proof: &[u8; SERVER_PROOF]) -> Result<(), AuthError> {
        if self.compute_mac(key, "server") == *proof {
            Ok(())
        } else {
            Err(AuthError::Forged)
        }
    }

    /// Derives the seals of both directions: to the server, then to the client.
    pub fn seals(&self, key: &Key) -> (Seal, Seal) {
        let derive = |label| Seal {
            key: *self.compute_mac(key, label).as_bytes(),
            counter: 0,
        };
        (derive("to server"), derive("to client"))
    }
}

/// Authenticates the frames of one direction by its key and a frame counter.
pub struct Seal {
    key: Key,
    counter: u64,
}

impl Seal {
    fn tag(&mut self, payload: &[u8]) -> blake3::Hash {
        let mut h = AlignedHasher::new(blake3::Hasher::new_keyed(&self.key));
        h.update(&self.counter.to_le_bytes());
        h.update(payload);
        self.counter += 1;
        h.finalize()
    }

    /// Appends a frame with this payload to `out`.
    ///
    /// Fails only if the payload is longer than [`MAX_FRAME`].
    pub fn seal(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<(), AuthError> {
        let len = u32::try_from(payload.len()).map_err(|_| AuthError::TooLong)?;
        if payload.len() > MAX_FRAME {
            return Err(AuthError::TooLong);
        }
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(payload);
        out.extend_from_slice(&self.tag(payload).as_bytes()[..MAC_BYTES]);
        Ok(())
    }

    /// Reads the payload length from the header of a frame.
    pub fn payload_len(header: [u8; HEADER_BYTES]) -> Result<usize, AuthError> {
        let len = u32::from_le_bytes(header) as usize;
        if len > MAX_FRAME {
            Err(AuthError::TooLong)
        } else {
            Ok(len)
        }
    }

    /// Returns the length of a frame after its header.
    pub fn body_len(payload_len: usize) -> usize {
        payload_len + MAC_BYTES
    }

    /// Checks a frame without its header and returns the payload.
    pub fn open<'a>(&mut self, body: &'a [u8]) -> Result<&'a [u8], AuthError> {
        let at = body.len().checked_sub(MAC_BYTES).ok_or(AuthError::Forged)?;
        let (payload, tag) = body.split_at(at);
        let expected = self.tag(payload);
        // No early exit: the time must not reveal how many bytes of a forged tag are right.
        let differ = expected.as_bytes()[..MAC_BYTES]
            .iter()
            .zip(tag)
            .fold(0u8, |d, (a, b)| d | (a ^ b));
        if std::hint::black_box(differ) == 0 {
            Ok(payload)
        } else {
            Err(AuthError::Forged)
        }
    }

    /// Removes the first frame from `buffer` and returns its payload, if the frame is complete.
    pub fn take_frame(&mut self, buffer: &mut Vec<u8>) -> Result<Option<Vec<u8>>, AuthError> {
        let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let end = HEADER_BYTES + Self::body_len(Self::payload_len(*header)?);
        if buffer.len() < end {
            return Ok(None);
        }
        let payload = self.open(&buffer[HEADER_BYTES..end])?.to_vec();
        buffer.drain(..end);
        Ok(Some(payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shakes hands. Returns the seals: client sends, client receives, server receives, server
    /// sends.
    fn pair(client_key: Key, server_key: Key) -> Result<(Seal, Seal, Seal, Seal), AuthError> {
        let hello = Handshake::server_hello(&[1; 32]);
        let (c, proof) = Handshake::answer_hello(&client_key, &hello, [2; 32])?;
        let (s, answer) = Handshake::check_client(&server_key, [1; 32], &proof)?;
        c.check_server(&client_key, &answer)?;
        let (a, b) = c.seals(&client_key);
        let (x, y) = s.seals(&server_key);
        Ok((a, b, x, y))
    }

    #[test]
    fn handshake_without_the_same_key_fails() {
        assert!(pair([7; 32], [7; 32]).is_ok());
        assert_eq!(pair([7; 32], [8; 32]).err(), Some(AuthError::Forged));
        let hello = Handshake::server_hello(&[1; 32]);
        let (c, proof) = Handshake::answer_hello(&[7; 32], &hello, [2; 32]).expect("a hello");
        assert_eq!(c.check_server(&[7; 32], &[0; 32]), Err(AuthError::Forged));
        // The client's own proof, sent back, is not the server's.
        let reflected = proof[32..].try_into().expect("32 bytes");
        assert_eq!(c.check_server(&[7; 32], &reflected), Err(AuthError::Forged));
    }

    #[test]
    fn peer_with_another_protocol_version_is_refused_by_that_version() {
        for version in [1, 3] {
            let mut hello = Handshake::server_hello(&[1; 32]);
            hello[MAGIC.len()] = version;
            let refused = Handshake::answer_hello(&[7; 32], &hello, [2; 32]).err();
            assert_eq!(refused, Some(AuthError::Version(version)));
        }
    }

    #[test]
    fn changed_replayed_or_reflected_frame_is_rejected() {
        let (mut send, mut client_in, mut recv, _) = pair([7; 32], [7; 32]).expect("the same key");
        let mut wire = Vec::new();
        send.seal(b"one", &mut wire).expect("short");
        let first = wire.clone();
        send.seal(b"two", &mut wire).expect("short");
        assert_eq!(
            client_in.take_frame(&mut first.clone()),
            Err(AuthError::Forged),
            "reflected"
        );
        assert_eq!(
            recv.take_frame(&mut wire).expect("genuine").as_deref(),
            Some(&b"one"[..])
        );
        assert_eq!(
            recv.take_frame(&mut wire).expect("genuine").as_deref(),
            Some(&b"two"[..])
        );
        assert_eq!(recv.take_frame(&mut wire), Ok(None));
        assert_eq!(
            recv.take_frame(&mut first.clone()),
            Err(AuthError::Forged),
            "replayed"
        );
        let (mut send, _, mut recv, _) = pair([7; 32], [7; 32]).expect("the same key");
        let mut wire = Vec::new();
        send.seal(b"three", &mut wire).expect("short");
        wire[5] ^= 1;
        assert_eq!(recv.take_frame(&mut wire), Err(AuthError::Forged));
        assert_eq!(recv.take_frame(&mut vec![0xff; 8]), Err(AuthError::TooLong));
    }
}
