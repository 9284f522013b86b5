//! The init programs of releases whose checkpoints do not include theirs. An upgraded host shares
//! them as hidden images, and `staging.rs` fetches one if this host lacks it.

use tidepool_proto::api::{ImageKind, ImportImage};
use tidepool_proto::{DomainKey, ErrorKind};
use tidepool_runtime::Inits;

use crate::error::{HostError, Result};
use crate::images::{HIDDEN_PREFIX, Images};
use crate::progress::Reporter;

/// Names the image of an init. Names are taken for all domains, so the domain's key is part of it.
fn name_image(key: &DomainKey, digest: &str) -> String {
    let tag = key.derive("tidepool v1 image of an init", digest.as_bytes());
    format!("{HIDDEN_PREFIX}init-{}", hex::encode(&tag[..16]))
}

/// Puts the inits that other versions left on this host into the store.
pub(crate) async fn share_old_inits(images: &Images, key: &DomainKey, inits: &Inits) -> Result<()> {
    for digest in inits.list_others()? {
        let request = ImportImage {
            name: name_image(key, &digest),
            source: inits.dir_of(&digest).display().to_string(),
            kind: Some(ImageKind::Directory),
            ..ImportImage::default()
        };
        match images.import_unchecked(request, Reporter::silent()).await {
            // Another host has shared it, with other file times.
            Err(e) if e.kind == ErrorKind::Conflict => {}
            imported => drop(imported?),
        }
    }
    Ok(())
}

/// Installs an init that another host has shared. Returns false if none has.
pub(crate) async fn fetch_old_init(
    images: &Images,
    key: &DomainKey,
    inits: &Inits,
    digest: &str,
) -> Result<bool> {
    let image = match images.find_image(&name_image(key, digest)).await {
        Err(e) if e.kind == ErrorKind::NotFound => return Ok(false),
        found => found?,
    };
    let (_staged, dir) = images.unpack_temporarily(image.tree).await?;
    inits.install_from(&dir, digest).map_err(HostError::from)?;
    Ok(true)
}
