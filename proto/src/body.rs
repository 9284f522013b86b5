//! Chunk bodies: a chunk as the store keeps it, compressed, sealed (encrypted) and with a checksum.
//!
//! A body holds a header, the chunk's *links* in clear, the payload and an unkeyed checksum. Store
//! nodes check the checksum and follow the links without being able to read the payload. The name
//! is a keyed hash of plaintext and links, so the reading host trusts neither store nor disk.
//!
//! Layout: `docs/reference/formats.md`. Why links are in clear and part of the name:
//! `docs/design/54-chunk-bodies.md`.
//!
//! Invariant: within a domain, a name stands for one plaintext with one list of links.

use std::cell::RefCell;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zstd::bulk::{Compressor, Decompressor};

use crate::codec::{FormatError, Reader, Writer};
use crate::ids::ChunkName;

/// The most plaintext of one chunk, in bytes.
pub const MAX_CHUNK_LEN: usize = 1 << 20;
/// The most links of one chunk: as many names as its plaintext can hold.
pub const MAX_LINKS: usize = MAX_CHUNK_LEN / ChunkName::LEN;
/// The most bytes of one body: incompressible plaintext, all links, and the header.
pub const MAX_BODY_LEN: usize = MAX_CHUNK_LEN + MAX_LINKS * ChunkName::LEN + 64;

const FORMAT: &str = "chunk body";
const VERSION: u8 = 2;
// Bits of the flags byte.
const ZSTD: u8 = 1;
const SEALED: u8 = 2;
const LINKED: u8 = 4;

const CHECKSUM_LEN: usize = 16;
const TAG_LEN: usize = 16;
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    // Contexts are kept until an error, since each new one allocates and clears its tables.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// A chunk before its encoding.
#[derive(Debug, Clone, Copy)]
pub struct PlainChunk<'a> {
    pub name: &'a ChunkName,
    pub plain: &'a [u8],
    pub links: &'a [ChunkName],
}

/// The secret of a dedup domain. It names chunks and derives the keys that seal them.
#[derive(Clone, PartialEq, Eq)]
pub struct DomainKey([u8; 32]);

impl std::fmt::Debug for DomainKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DomainKey(..)")
    }
}

impl DomainKey {
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes, for the key file of a host.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the name of a chunk without links.
    pub fn name(&self, plain: &[u8]) -> ChunkName {
        ChunkName(*blake3::keyed_hash(&self.0, plain).as_bytes())
    }

    /// Returns the name of a chunk whose plaintext refers to the chunks in `links`.
    pub fn name_linked(&self, plain: &[u8], links: &[ChunkName]) -> ChunkName {
        if links.is_empty() {
            return self.name(plain);
        }
        let mut hasher = blake3::Hasher::new_keyed(&self.derive("tidepool v1 linked chunk", &[]));
        hasher.update(&(links.len() as u64).to_le_bytes());
        for link in links {
            hasher.update(&link.0);
        }
        hasher.update(plain);
        ChunkName(*hasher.finalize().as_bytes())
    }

    /// Derives a key for a purpose and a context, such as the key to talk to one sandbox's init.
    pub fn derive(&self, purpose: &str, context: &[u8]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key(purpose);
        hasher.update(&self.0);
        hasher.update(context);
        *hasher.finalize().as_bytes()
    }

    fn cipher(&self, name: &ChunkName) -> LessSafeKey {
        let key = self.derive("tidepool v1 chunk sealing", &name.0);
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("a 32-byte key fits AES-256"))
    }

    /// Encodes the body of `plain`. With `seal_nonce`, 12 fresh random bytes, the payload is
    /// sealed.
    ///
    /// # Panics
    /// If `plain` is longer than [`MAX_CHUNK_LEN`] or has more links than [`MAX_LINKS`].
    pub fn encode(
        &self,
        name: &ChunkName,
        plain: &[u8],
        links: &[ChunkName],
        seal_nonce: Option<[u8; 12]>,
    ) -> Vec<u8> {
        let mut body = Vec::new();
        let chunk = PlainChunk { name, plain, links };
        self.encode_into(&mut body, chunk, seal_nonce, true);
        body
    }

    /// As [`Self::encode`], but appends the body to `out`. Returns whether the payload is
    /// compressed.
    pub fn encode_into(
        &self,
        out: &mut Vec<u8>,
        PlainChunk { name, plain, links }: PlainChunk<'_>,
        seal_nonce: Option<[u8; 12]>,
        tries_zstd: bool,
    ) -> bool {
        assert!(
            plain.len() <= MAX_CHUNK_LEN && links.len() <= MAX_LINKS,
            "chunk of {} bytes and {} links",
            plain.len(),
            links.len()
        );
        let link_bytes: Vec<u8> = links.iter().flat_map(|l| l.0).collect();
        let mut flags = 0;
        // Saving an eighth pays for decompression at every later read.
        let packed = (tries_zstd.then(|| compress(plain, &link_bytes))).and_then(Result::ok);
        let packed = packed.filter(|packed| packed.len() < plain.len() - plain.len() / 8);
        if packed.is_some() {
            flags |= ZSTD;
        }
        let payload = packed.as_deref().unwrap_or(plain);
        if seal_nonce.is_some() {
            flags |= SEALED;
        }
        if !links.is_empty() {
            flags |= LINKED;
        }
        let mut w = Writer::versioned(VERSION);
        w.u8(flags);
        w.u32_le(plain.len() as u32);
        if !links.is_empty() {
            w.u32_le(links.len() as u32);
            w.raw(&link_bytes);
        }
        if let Some(nonce) = seal_nonce {
            w.raw(&nonce);
        }
        let head = w.into_bytes();
        let start = out.len();
        out.reserve(head.len() + payload.len() + TAG_LEN + CHECKSUM_LEN);
        out.extend_from_slice(&head);
        out.extend_from_slice(payload);
        if let Some(nonce) = seal_nonce {
            let aad = sealing_aad(name, flags, plain.len() as u32);
            let tag = self.cipher(name).seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(aad),
                &mut out[start + head.len()..],
            );
            let tag = tag.expect("a chunk is far below the cipher's limit");
            out.extend_from_slice(tag.as_ref());
        }
        let sum = blake3::hash(&out[start..]);
        out.extend_from_slice(&sum.as_bytes()[..CHECKSUM_LEN]);
        packed.is_some()
    }

    /// Returns the plaintext of `body`, which must be the body of `name`.
    pub fn open(&self, name: &ChunkName, body: &[u8]) -> Result<Vec<u8>, FormatError> {
        self.open_frame(name, check(body)?)
    }

    /// As [`Self::open`], with one hash less. The name proves the plaintext, so the checksum adds
    /// only a more exact error.
    pub fn open_without_checksum(
        &self,
        name: &ChunkName,
        body: &[u8],
    ) -> Result<Vec<u8>, FormatError> {
        self.open_frame(name, &body[..body.len().saturating_sub(CHECKSUM_LEN)])
    }

    fn open_frame(&self, name: &ChunkName, frame: &[u8]) -> Result<Vec<u8>, FormatError> {
        let (
            mut r,
            Head {
                flags,
                plain_len,
                link_bytes,
            },
        ) = read_head(frame)?;
        let nonce = if flags & SEALED != 0 {
            Some(r.array::<12>()?)
        } else {
            None
        };
        let mut payload = r.raw(r.left())?.to_vec();
        if let Some(nonce) = nonce {
            let aad = sealing_aad(name, flags, plain_len);
            self.cipher(name)
                .open_in_place(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::from(aad),
                    &mut payload,
                )
                .map_err(|_| FormatError::Damaged { format: FORMAT })?;
            payload.truncate(payload.len() - TAG_LEN);
        }
        if flags & ZSTD != 0 {
            payload = decompress(&payload, link_bytes, plain_len as usize)
                .map_err(|_| FormatError::Damaged { format: FORMAT })?;
        }
        if payload.len() != plain_len as usize
            || self.name_linked(&payload, &split_links(link_bytes)) != *name
        {
            return Err(FormatError::WrongName { name: *name });
        }
        Ok(payload)
    }
}

fn sealing_aad(name: &ChunkName, flags: u8, plain_len: u32) -> Vec<u8> {
    let mut aad = name.0.to_vec();
    aad.push(VERSION);
    aad.push(flags);
    aad.extend_from_slice(&plain_len.to_le_bytes());
    aad
}

/// The links are the dictionary: names that the plaintext repeats cost almost nothing.
fn compress(plain: &[u8], link_bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut compressor = COMPRESSOR.take().unwrap_or_default();
    compressor.set_dictionary(ZSTD_LEVEL, link_bytes)?;
    let payload = compressor.compress(plain)?;
    COMPRESSOR.set(Some(compressor));
    Ok(payload)
}

/// Guesses from a sixteenth of a plaintext, taken at four places, whether zstd would shrink it.
pub fn looks_compressible(plain: &[u8]) -> bool {
    let quarters = plain.chunks(plain.len().div_ceil(4).max(1));
    let sample = Vec::from_iter(quarters.map(|quarter| &quarter[..quarter.len() / 16])).concat();
    compress(&sample, &[]).is_ok_and(|packed| packed.len() < sample.len() - sample.len() / 16)
}

fn decompress(payload: &[u8], link_bytes: &[u8], len: usize) -> std::io::Result<Vec<u8>> {
    let mut decompressor = DECOMPRESSOR.take().unwrap_or_default();
    decompressor.set_dictionary(link_bytes)?;
    let plain = decompressor.decompress(payload, len)?;
    DECOMPRESSOR.set(Some(decompressor));
    Ok(plain)
}

fn split_links(link_bytes: &[u8]) -> Vec<ChunkName> {
    let (names, _) = link_bytes.as_chunks::<{ ChunkName::LEN }>();
    names.iter().map(|n| ChunkName(*n)).collect()
}

/// The header of a body.
struct Head<'a> {
    flags: u8,
    plain_len: u32,
    /// The concatenated links.
    link_bytes: &'a [u8],
}

/// Reads the header from `frame`, which is a body without its checksum.
fn read_head(frame: &[u8]) -> Result<(Reader<'_>, Head<'_>), FormatError> {
    let mut r = Reader::versioned(FORMAT, frame, VERSION)?;
    let flags = r.u8()?;
    let plain_len = r.u32_le()?;
    if flags & !(ZSTD | SEALED | LINKED) != 0 {
        return Err(r.invalid(format!("unknown flags {flags:#x}")));
    }
    if plain_len as usize > MAX_CHUNK_LEN {
        return Err(r.invalid(format!(
            "a plaintext of {plain_len} bytes is over the bound"
        )));
    }
    let link_bytes = match flags & LINKED {
        0 => &[][..],
        _ => {
            let n = r.u32_le()? as usize;
            if n == 0 || n > MAX_LINKS {
                return Err(r.invalid(format!("{n} links are out of bounds")));
            }
            r.raw(n * ChunkName::LEN)?
        }
    };
    Ok((
        r,
        Head {
            flags,
            plain_len,
            link_bytes,
        },
    ))
}

/// Returns the links of a body and checks its checksum. Needs no key.
pub fn links(body: &[u8]) -> Result<Vec<ChunkName>, FormatError> {
    let (_, head) = read_head(check(body)?)?;
    Ok(split_links(head.link_bytes))
}

/// Tells from the flags byte whether a body has links. Does not check the body.
pub fn is_linked(body: &[u8]) -> bool {
    body.get(1).is_some_and(|flags| flags & LINKED != 0)
}

/// Tells from the flags byte whether a body's payload is sealed. Does not check the body.
pub fn is_sealed(body: &[u8]) -> bool {
    body.get(1).is_some_and(|flags| flags & SEALED != 0)
}

/// Checks a body's checksum, version and bounds, without a key. Returns the bytes before the
/// checksum.
pub fn check(body: &[u8]) -> Result<&[u8], FormatError> {
    if body.len() > MAX_BODY_LEN {
        return Err(FormatError::Invalid {
            format: FORMAT,
            what: format!("{} bytes are over the bound of {MAX_BODY_LEN}", body.len()),
        });
    }
    let Some(at) = body.len().checked_sub(CHECKSUM_LEN) else {
        return Err(FormatError::Truncated {
            format: FORMAT,
            at: body.len(),
        });
    };
    let (frame, sum) = body.split_at(at);
    if blake3::hash(frame).as_bytes()[..CHECKSUM_LEN] != *sum {
        return Err(FormatError::Damaged { format: FORMAT });
    }
    read_head(frame)?;
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> DomainKey {
        DomainKey::new([7; 32])
    }

    #[test]
    fn damaged_body_never_opens_wrongly_without_its_checksum() {
        let (plain, links) = (b"tide ".repeat(50), [ChunkName([1; 32])]);
        for (nonce, links) in [(None, &[][..]), (Some([2; 12]), &[]), (None, &links)] {
            let name = key().name_linked(&plain, links);
            let body = key().encode(&name, &plain, links, nonce);
            for at in 0..body.len() {
                let mut damaged = body.clone();
                damaged[at] ^= 1;
                for bytes in [&damaged[..], &body[..at]] {
                    let opened = key().open_without_checksum(&name, bytes);
                    assert!(opened.is_err() || opened.unwrap() == plain, "{at}");
                }
            }
            assert_eq!(key().open_without_checksum(&name, &body).unwrap(), plain);
        }
    }

    #[test]
    fn body_opens_to_its_plaintext() {
        let noise: Vec<u8> = (0..5000u32)
            .flat_map(|i| blake3::hash(&i.to_le_bytes()).as_bytes()[..4].to_vec())
            .collect();
        for plain in [&b""[..], b"x", &[0; 70_000], &noise] {
            let name = key().name(plain);
            for nonce in [None, Some([9; 12])] {
                let body = key().encode(&name, plain, &[], nonce);
                assert!(body.len() <= plain.len() + 64);
                assert_eq!(key().open(&name, &body).unwrap(), plain);
                check(&body).unwrap();
            }
        }
    }

    #[test]
    fn damaged_or_truncated_body_is_refused() {
        let plain = b"some plaintext that is long enough to be interesting";
        let name = key().name(plain);
        for nonce in [None, Some([1; 12])] {
            let body = key().encode(&name, plain, &[], nonce);
            for bit in 0..body.len() * 8 {
                let mut bad = body.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(key().open(&name, &bad).is_err(), "bit {bit}");
                assert!(check(&bad).is_err(), "bit {bit}");
            }
            for cut in 0..body.len() {
                assert!(key().open(&name, &body[..cut]).is_err());
            }
        }
    }

    #[test]
    fn body_does_not_open_under_another_name_or_domain() {
        let name = key().name(b"a");
        let body = key().encode(&name, b"a", &[], None);
        let other = key().name(b"b");
        assert_eq!(
            key().open(&other, &body),
            Err(FormatError::WrongName { name: other })
        );
        let sealed = key().encode(&name, b"a", &[], Some([2; 12]));
        assert!(DomainKey::new([8; 32]).open(&name, &sealed).is_err());
        assert_ne!(DomainKey::new([8; 32]).name(b"a"), name);
    }

    #[test]
    fn links_are_readable_without_key_and_part_of_the_name() {
        let links: Vec<ChunkName> = (0..100u8).map(|i| key().name(&[i])).collect();
        let mut plain = b"a tree node that names ".to_vec();
        plain.extend(links.iter().flat_map(|l| l.0));
        let name = key().name_linked(&plain, &links);
        assert_ne!(name, key().name(&plain));
        assert_ne!(name, key().name_linked(&plain, &links[1..]));
        for nonce in [None, Some([3; 12])] {
            let body = key().encode(&name, &plain, &links, nonce);
            assert_eq!(super::links(&body).unwrap(), links);
            assert!(is_linked(&body));
            assert_eq!(key().open(&name, &body).unwrap(), plain);
            // A name that is in both links and plaintext costs little more than once.
            assert!(body.len() < plain.len() + plain.len() / 4, "{}", body.len());
            for bit in 0..body.len() * 8 {
                let mut bad = body.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(super::links(&bad).is_err(), "bit {bit}");
                assert!(key().open(&name, &bad).is_err(), "bit {bit}");
            }
        }
        // Other links under the same name, with a valid checksum: the name does not match.
        let forged = key().encode(&name, &plain, &links[1..], None);
        assert_eq!(
            key().open(&name, &forged),
            Err(FormatError::WrongName { name })
        );
        let plain_one = key().encode(&name, &plain, &[], None);
        assert!(!is_linked(&plain_one));
        assert!(super::links(&plain_one).unwrap().is_empty());
        assert!(key().open(&name, &plain_one).is_err());
    }
}
