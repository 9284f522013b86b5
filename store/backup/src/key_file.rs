//! A domain key under a passphrase, for keeping apart from the backups. The command line writes and
//! reads it; a starting daemon takes the key from [`IMPORTED_FILE`].

use argon2::{Algorithm, Argon2, Params, Version};
use serde::{Deserialize, Serialize};
use tidepool_basics::text_file::decode_text;
use tidepool_proto::sealed::KeyId;
use tidepool_proto::{DomainId, DomainKey, ErrorKind};
use unicode_normalization::UnicodeNormalization;

use crate::error::{BackupError, Result};
use crate::sealing;

/// The file in a state directory in which an imported key waits for the daemon's next start.
pub const IMPORTED_FILE: &str = "imported.key";
/// The fewest characters of a passphrase.
pub const MIN_PASSPHRASE: usize = 12;

const BYTE_ORDER_MARK: char = '\u{feff}';
const VERSION: u32 = 1;
// The costs of Argon2id are part of the version.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;

#[derive(Serialize, Deserialize)]
struct KeyFile {
    tidepool_key: u32,
    domain: DomainId,
    key_id: String,
    #[serde(with = "hex::serde")]
    salt: [u8; 16],
    #[serde(with = "hex::serde")]
    sealed: Vec<u8>,
}

/// A key with the name of its domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedKey {
    pub domain: DomainId,
    pub key: DomainKey,
}

impl NamedKey {
    /// Returns a text that tells keys apart and reveals nothing of them.
    pub fn id(&self) -> String {
        hex::encode(KeyId::of(&self.key).0)
    }

    /// Returns the text of a key file.
    pub fn export(&self, passphrase: &str) -> Result<String> {
        let passphrase = &normalize_passphrase(passphrase);
        if passphrase.chars().count() < MIN_PASSPHRASE {
            return Err(BackupError::invalid(format!(
                "the passphrase is too short: use at least {MIN_PASSPHRASE} characters"
            )));
        }
        let salt = rand::random();
        let (wrapping, plain) = (stretch(passphrase, &salt)?, self.key.as_bytes().to_vec());
        let file = KeyFile {
            tidepool_key: VERSION,
            domain: self.domain.clone(),
            key_id: self.id(),
            salt,
            sealed: sealing::seal(&wrapping, self.domain.as_str(), plain),
        };
        Ok(serde_json::to_string_pretty(&file).expect("the file has only text keys") + "\n")
    }

    /// Opens the text of a key file.
    pub fn import(text: &[u8], passphrase: &str) -> Result<Self> {
        let text = decode_text(text).unwrap_or_default();
        let file: KeyFile = serde_json::from_str(&text).map_err(|e| {
            let doing = "this is not a file of `tidepool backup export-key`";
            BackupError::caused_by(ErrorKind::Invalid, doing, e)
        })?;
        if file.tidepool_key != VERSION {
            return Err(BackupError::invalid(format!(
                "the key file has version {}; upgrade Tidepool",
                file.tidepool_key
            )));
        }
        let mut plain = None;
        for spelling in list_spellings(passphrase) {
            let wrapping = stretch(&spelling, &file.salt)?;
            plain = sealing::open(&wrapping, file.domain.as_str(), &file.sealed).ok();
            if plain.is_some() {
                break;
            }
        }
        let Some(key) = plain.and_then(|plain| plain.try_into().ok()) else {
            let text = "the passphrase is wrong, or the key file is damaged";
            return Err(BackupError::new(ErrorKind::Denied, text));
        };
        Ok(Self {
            domain: file.domain,
            key: DomainKey::new(key),
        })
    }

    /// Returns the content of [`IMPORTED_FILE`]: the key in clear, then the domain.
    pub fn encode(&self) -> Vec<u8> {
        [self.key.as_bytes(), self.domain.as_str().as_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (key, domain) = bytes.split_first_chunk()?;
        Some(Self {
            domain: str::from_utf8(domain).ok()?.parse().ok()?,
            key: DomainKey::new(*key),
        })
    }
}

/// Removes the differences that a person cannot see.
fn normalize_passphrase(passphrase: &str) -> String {
    passphrase
        .trim_start_matches(BYTE_ORDER_MARK)
        .trim()
        .nfc()
        .collect()
}

/// Lists the normal form, then the forms under which release 38169c27 may have sealed a key: it
/// took the first line of a file as it was.
fn list_spellings(passphrase: &str) -> Vec<String> {
    let normal = normalize_passphrase(passphrase);
    let (decomposed, with_blank) = (normal.nfd().collect(), format!("{normal} "));
    let mut spellings = Vec::new();
    for spelling in [normal, passphrase.to_owned(), decomposed, with_blank] {
        if !spellings.contains(&spelling) {
            let marked = format!("{BYTE_ORDER_MARK}{spelling}");
            spellings.extend([spelling, marked]);
        }
    }
    spellings
}

fn stretch(passphrase: &str, salt: &[u8; 16]) -> Result<[u8; 32]> {
    let mut key = [0; 32];
    let hashed = Params::new(MEMORY_KIB, PASSES, 1, None).and_then(|costs| {
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, costs);
        argon.hash_password_into(passphrase.as_bytes(), salt, &mut key)
    });
    hashed.map_err(|e| BackupError::new(ErrorKind::Failed, format!("Argon2 failed: {e}")))?;
    Ok(key)
}
