//! Encrypts objects of any size, and exported keys, with AES-256-GCM.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use tidepool_proto::FormatError;
use tidepool_proto::codec::Reader;

const FORMAT: &str = "sealed object";
const VERSION: u8 = 1;

fn build_cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("a 32-byte key fits AES-256"))
}

/// Seals `plain`. It opens only with the same `key` and `context`.
pub(crate) fn seal(key: &[u8; 32], context: &str, mut plain: Vec<u8>) -> Vec<u8> {
    let random: [u8; NONCE_LEN] = rand::random();
    let nonce = Nonce::assume_unique_for_key(random);
    let sealed = build_cipher(key).seal_in_place_append_tag(nonce, Aad::from(context), &mut plain);
    sealed.expect("an object is far below the cipher's limit");
    [&[VERSION][..], &random, &plain].concat()
}

pub(crate) fn open(key: &[u8; 32], context: &str, sealed: &[u8]) -> Result<Vec<u8>, FormatError> {
    let mut r = Reader::versioned(FORMAT, sealed, VERSION)?;
    let nonce = Nonce::assume_unique_for_key(r.array()?);
    let mut plain = r.raw(r.left())?.to_vec();
    let opened = build_cipher(key).open_in_place(nonce, Aad::from(context), &mut plain);
    let opened = opened.map_err(|_| FormatError::Damaged { format: FORMAT })?;
    let len = opened.len();
    plain.truncate(len);
    Ok(plain)
}
