//! Takes over the key of `tidepool backup import-key`, unless that would make a record of the store
//! unreadable. `startup.rs` calls this before anything uses the key.

use tidepool_proto::sealed::{KeyId, SealedRecord};
use tidepool_proto::{DomainId, DomainKey};
use tidepool_store_backup::key_file::{IMPORTED_FILE, NamedKey};
use tidepool_store_client::Client;

use super::store_connection::KEY_FILE;
use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::state::state_dir::StateDir;
use crate::state::synced_file::write_synced;

/// Returns the key that the host uses from now on.
pub(super) async fn adopt_imported_key(
    state: &StateDir,
    store: &Client,
    domain: &DomainId,
    own: DomainKey,
    warnings: &mut Vec<String>,
) -> Result<DomainKey> {
    let path = state.root().join(IMPORTED_FILE);
    let shown = path.display();
    let imported = match std::fs::read(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(own),
        read => NamedKey::decode(&read.context(format!("reading {shown}"))?),
    };
    let imported = imported
        .ok_or_else(|| HostError::invalid(format!("{shown} is damaged; import the key again")))?;
    let mut key = own;
    if let Some(obstacle) = find_obstacle(store, domain, &imported).await? {
        warnings.push(format!("the imported key was not taken over: {obstacle}"));
    } else if imported.key != key {
        // Backups may still need the old key.
        let aside = state.root().join(format!("replaced-{}.key", now_ms()));
        write_synced(&aside, key.as_bytes(), 0o600)?;
        write_synced(&state.root().join(KEY_FILE), imported.key.as_bytes(), 0o600)?;
        tracing::info!(key = imported.id(), "took over an imported key");
        key = imported.key;
    }
    std::fs::remove_file(&path).context(format!("removing {shown}"))?;
    Ok(key)
}

async fn find_obstacle(
    store: &Client,
    domain: &DomainId,
    imported: &NamedKey,
) -> Result<Option<String>> {
    if imported.domain != *domain {
        return Ok(Some(format!(
            "it is for domain {0}, not {domain}; import it into a new state directory, and start \
             with --domain {0}",
            imported.domain
        )));
    }
    let sandboxes = store.sandboxes().await?.into_iter();
    let sandboxes = sandboxes.map(|s| (format!("sandbox {}", s.name), s.meta));
    let images = store.images().await?.into_iter();
    let images = images.map(|(name, record)| (format!("image {name}"), record));
    let id = KeyId::of(&imported.key);
    let fits = |record: &[u8]| SealedRecord::decode(record).is_ok_and(|sealed| sealed.key == id);
    let misfit = sandboxes.chain(images).find(|(_, record)| !fits(record));
    Ok(misfit.map(|(subject, _)| {
        format!(
            "{subject} needs the present one; restore into a cluster without sandboxes and images"
        )
    }))
}
