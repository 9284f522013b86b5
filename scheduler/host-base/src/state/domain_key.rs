//! The domain key: 32 random bytes in a file that only root can read, made at the first start.
//! `daemon/store_connection.rs` loads it.
//!
//! Without it no checkpoint of the domain can be read. It is never overwritten.

use std::fs;
use std::path::Path;

use tidepool_proto::DomainKey;

use crate::error::{Context, HostError, Result};
use crate::state::synced_file::write_synced;

/// Reads the key at `path`, or makes one.
pub fn load_or_create(path: &Path) -> Result<DomainKey> {
    match fs::read(path) {
        Ok(bytes) => {
            let key: [u8; 32] = bytes.try_into().map_err(|_| {
                HostError::new(
                    tidepool_proto::ErrorKind::Corruption,
                    format!(
                        "{} is not a domain key of 32 bytes; restore it from a copy",
                        path.display()
                    ),
                )
            })?;
            Ok(DomainKey::new(key))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let key: [u8; 32] = rand::random();
            write_synced(path, &key, 0o600)?;
            Ok(DomainKey::new(key))
        }
        Err(e) => Err(e).context(format!("reading {}", path.display())),
    }
}

/// Copies the key of the option `--domain-key` to `path`, unless it is there.
pub fn install(given: &Path, path: &Path) -> Result<()> {
    let bytes = fs::read(given).context(format!("reading {}", given.display()))?;
    let text = bytes
        .strip_prefix("\u{feff}".as_bytes())
        .unwrap_or(&bytes)
        .trim_ascii();
    let key = hex::decode(text)
        .ok()
        .filter(|key| key.len() == 32)
        .unwrap_or(bytes);
    if key.len() != 32 {
        return Err(HostError::invalid(format!(
            "{} has neither 32 bytes nor 64 hex digits; make a key with `openssl rand -hex 32`",
            given.display()
        )));
    }
    keep(&key, &given.display().to_string(), path)
}

/// Writes a key to `path`, unless it is there. `origin` names the key in an error.
pub fn keep(key: &[u8], origin: &str, path: &Path) -> Result<()> {
    if !path.exists() {
        return write_synced(path, key, 0o600);
    }
    if load_or_create(path)?.as_bytes()[..] != *key {
        return Err(HostError::conflict(format!(
            "{origin} differs from {}, with which this host has sealed its data; give that key, or \
             use another state directory",
            path.display()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_made_once_and_a_damaged_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("domain.key");
        let key = load_or_create(&path).unwrap();
        assert_eq!(load_or_create(&path).unwrap(), key);
        fs::write(&path, b"short").unwrap();
        let e = load_or_create(&path).unwrap_err();
        assert_eq!(e.kind, tidepool_proto::ErrorKind::Corruption);
        assert_eq!(fs::read(&path).unwrap(), b"short");
    }
}
