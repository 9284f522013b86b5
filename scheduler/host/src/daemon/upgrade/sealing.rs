//! Seals the records that releases before sealing have left in the store. From then on, hosts
//! refuse unsealed ones: see `docs/design/55-sealed-records.md`.

use serde::de::DeserializeOwned;
use tidepool_proto::api::ImageInfo;
use tidepool_proto::{ChunkName, ErrorKind, GcRound};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::{HostError, Result};
use crate::images::HIDDEN_PREFIX;
use crate::sandbox::record::SandboxRecord;
use crate::store::records::is_unsealed;
use crate::store::transfer::Store;
use crate::store::unsealed::UnsealedTurns;

/// Seals all records of sandboxes and images, and vouches for the unsealed turns.
pub(super) async fn seal_records(store: &Store) -> Result<()> {
    for stored in store.client.sandboxes().await? {
        seal_sandbox(store, &stored).await?;
    }
    let prefix = format!("{HIDDEN_PREFIX}sealing-");
    for (name, stored) in store.client.images().await? {
        if is_unsealed(&stored) {
            let image: ImageInfo = parse_record(&name, &stored)?;
            let twin = format!("{prefix}{}", hex::encode(rand::random::<[u8; 16]>()));
            if let Some((_, round)) = store.client.image_at(&name).await? {
                put_image(store, &twin, &image, round).await?;
                replace_by_twin(store, &twin).await?;
            }
        } else if name.starts_with(&prefix) {
            replace_by_twin(store, &name).await?;
        }
    }
    Ok(())
}

async fn seal_sandbox(store: &Store, stored: &StoredSandbox) -> Result<()> {
    let record = if is_unsealed(&stored.meta) {
        Some(parse_record(&stored.name, &stored.meta)?)
    } else {
        SandboxRecord::open(store, stored)?
    };
    let Some(mut record) = record else {
        return Ok(());
    };
    let digest = UnsealedTurns::read(&store.client, stored.id).await?.digest;
    if is_unsealed(&stored.meta) || record.unsealed_turns != digest {
        record.unsealed_turns = digest;
        let sealed = record.seal(store);
        store.client.swap_sandbox_meta(stored, sealed).await?;
        tracing::info!(sandbox = %stored.name, "sealed the record of an older release");
    }
    Ok(())
}

/// Puts the sealed record under the hidden name `twin` in the place of its unsealed original. The
/// store cannot replace an image, so the twin keeps record and chunks if this is cut short.
async fn replace_by_twin(store: &Store, twin: &str) -> Result<()> {
    let client = &store.client;
    let Some((sealed, round)) = client.image_at(twin).await? else {
        return Ok(());
    };
    let Some(image) = store.open_record::<ImageInfo>(&format!("image {twin}"), &sealed)? else {
        return Ok(());
    };
    let present = client.image(&image.name).await?;
    if present.as_deref().is_some_and(is_unsealed) {
        client.remove_image(&image.name).await?;
    }
    if present.as_deref().is_none_or(is_unsealed) {
        put_image(store, &image.name, &image, round).await?;
        tracing::info!(image = %image.name, "sealed the record of an older release");
    }
    Ok(client.remove_image(twin).await?)
}

async fn put_image(store: &Store, name: &str, image: &ImageInfo, round: GcRound) -> Result<()> {
    let (record, roots) = (store.seal_record(image), [ChunkName(image.tree.0)]);
    Ok(store.client.put_image(name, record, &roots, round).await?)
}

fn parse_record<T: DeserializeOwned>(name: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|e| {
        let text = format!("the record of {name} cannot be read: {e}");
        HostError::new(ErrorKind::Corruption, text)
    })
}
