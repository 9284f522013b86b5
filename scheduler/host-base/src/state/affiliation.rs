//! Checks that a state directory fits the store, the domain and the domain key.
//! `daemon/startup.rs` checks the first two, and `store/records.rs` the key.
//!
//! A daemon removes the local sandboxes that it does not find in the store. With the wrong store,
//! domain or key it would find none, so it refuses to start.

use std::path::Path;

use tidepool_proto::sealed::KeyId;
use tidepool_proto::{DomainId, DomainKey, ErrorKind};

use crate::error::{Context, HostError, Result};
use crate::state::layout::locate_old_sandboxes;
use crate::state::synced_file::write_synced;

pub const STORE_FILE: &str = "store.id";
pub const DOMAIN_FILE: &str = "domain.id";

/// Checks that the state in `dir` belongs to the store with this id. A new directory belongs to it
/// from now on.
pub fn check_store(dir: &Path, id: &str) -> Result<()> {
    let path = dir.join(STORE_FILE);
    match std::fs::read_to_string(&path) {
        Ok(known) if known == id => Ok(()),
        Ok(known) => Err(HostError::conflict(format!(
            "{} belongs to store {known}, not to {id}: its sandboxes would be lost; use the right \
             store, or another state directory",
            dir.display()
        ))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            write_synced(&path, id.as_bytes(), 0o600)
        }
        Err(e) => Err(e).context(format!("reading {}", path.display())),
    }
}

/// Checks that the state in `dir` belongs to a domain. A new directory belongs to it from now on.
///
/// Call it before [`check_store`]: a directory with only `store.id` counts as an older version's.
pub fn check_domain(dir: &Path, domain: &DomainId) -> Result<()> {
    let path = dir.join(DOMAIN_FILE);
    let known = match std::fs::read_to_string(&path) {
        Ok(known) => known,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            if !dir.join(STORE_FILE).exists() && !locate_old_sandboxes(dir).exists() {
                return write_synced(&path, domain.as_str().as_bytes(), 0o600);
            }
            // An older version made the directory. Its sandboxes are in the default domain.
            DomainId::default().to_string()
        }
        Err(e) => return Err(e).context(format!("reading {}", path.display())),
    };
    if known == domain.as_str() {
        return Ok(());
    }
    Err(HostError::conflict(format!(
        "the sandboxes in {} belong to domain {known}, not {domain}; start with --domain {known}, \
         or use another state directory",
        dir.display()
    )))
}

/// Checks that the domain key is the one that sealed the record of `what`.
pub(crate) fn check_domain_key(key: &DomainKey, what: &str, expected: KeyId) -> Result<()> {
    if expected == KeyId::of(key) {
        return Ok(());
    }
    Err(HostError::new(
        ErrorKind::Corruption,
        format!(
            "the domain key of this host is damaged or another one: it does not fit {what}; \
             restore `domain.key` from a copy or from another host"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_store_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        check_store(dir.path(), "a").unwrap();
        check_store(dir.path(), "a").unwrap();
        let refused = check_store(dir.path(), "b").unwrap_err();
        assert_eq!(refused.kind, ErrorKind::Conflict);
    }

    #[test]
    fn other_domain_is_refused() {
        let domain = |name: &str| name.parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        check_domain(dir.path(), &domain("a")).unwrap();
        check_store(dir.path(), "s").unwrap();
        check_domain(dir.path(), &domain("a")).unwrap();
        let refused = check_domain(dir.path(), &domain("b")).unwrap_err();
        assert_eq!(refused.kind, ErrorKind::Conflict);
        // A directory of an older version.
        let old = tempfile::tempdir().unwrap();
        check_store(old.path(), "s").unwrap();
        assert!(check_domain(old.path(), &domain("a")).is_err());
        check_domain(old.path(), &domain("default")).unwrap();
    }

    #[test]
    fn flipped_bit_of_the_key_is_noticed() {
        let mut bytes = [7; 32];
        let id = KeyId::of(&DomainKey::new(bytes));
        check_domain_key(&DomainKey::new(bytes), "a", id).unwrap();
        bytes[31] ^= 1;
        assert!(check_domain_key(&DomainKey::new(bytes), "a", id).is_err());
    }
}
