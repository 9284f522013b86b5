//! An authority that follows from a secret, so that machines agree on it before they have met.

use std::path::Path;

use rcgen::KeyPair;

use crate::error::StoreError;
use crate::membership::caller::pki_error;
use crate::membership::pki::{Pki, authority_params};

const MIN_BYTES: usize = 32;
/// The bytes before the seed in an Ed25519 key of PKCS #8 (RFC 8410, section 7).
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Whoever has it can issue any certificate of its cluster.
pub struct StoreSecret(pub(super) Pki);

impl StoreSecret {
    /// Reads a file. Spaces and line ends around the secret do not count.
    pub fn read(path: &Path) -> Result<Self, StoreError> {
        let bytes = std::fs::read(path).map_err(|e| StoreError::io(path, e))?;
        let secret = bytes
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(&bytes)
            .trim_ascii();
        if secret.len() < MIN_BYTES {
            return Err(StoreError::Config(format!(
                "the secret in {} has under {MIN_BYTES} bytes: make one with `openssl rand -hex 32`",
                path.display()
            )));
        }
        Self::derive(secret)
    }

    /// Ed25519 signs without chance, so the certificate is the same everywhere. Tokens rely on that.
    fn derive(secret: &[u8]) -> Result<Self, StoreError> {
        let seed = blake3::derive_key("tidepool v1 authority of a store", secret);
        let key = KeyPair::try_from([KEY_PREFIX, &seed].concat()).map_err(pki_error)?;
        let mut params = authority_params()?;
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2120, 1, 1);
        let cert = params.self_signed(&key).map_err(pki_error)?;
        Pki::of_authority(cert.pem(), key.serialize_pem()).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_gives_the_same_certificate_in_every_release() {
        let derived = StoreSecret::derive(&[b'a'; 32]).unwrap();
        let hash = blake3::hash(derived.0.authority().0.as_bytes());
        assert_eq!(&hash.to_hex()[..16], "ee9ad311f75bd9d6");
    }
}
