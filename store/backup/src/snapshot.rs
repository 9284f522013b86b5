//! The records of one backup. Only the [`Snapshot`] is an object; the others lie in packs as
//! chunks, so a backup sends only those that have changed.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidepool_proto::api::backup::BackupInfo;
use tidepool_proto::api::{ImageInfo, LAYER_PREFIX, SandboxState, unqualify_image_name};
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::volume::find_volume_name;
use tidepool_proto::{ChunkName, DomainKey, Epoch, ErrorKind, SandboxId, TreeId, TurnNo};

use crate::error::{BackupError, Result};
use crate::index::PackId;

/// A byte string as the chunks that hold it, in order.
pub(crate) type Blob = Vec<ChunkName>;

/// The root of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) info: BackupInfo,
    /// A [`Catalog`].
    pub(crate) catalog: Blob,
    /// All packs that the backup needs. Of two with the same chunk, the first counts.
    pub(crate) packs: Vec<PackId>,
}

/// The sandboxes and images of a backup, by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(crate) sandboxes: Vec<SandboxEntry>,
    /// Volumes are hidden images.
    pub(crate) images: Vec<ImageEntry>,
    /// The secrets of the domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rows: Vec<SavedRow>,
}

impl Catalog {
    /// Lists the images that users know, by their names.
    pub(crate) fn list_public_images(&self) -> Vec<String> {
        let names = self.images.iter().filter_map(ImageEntry::public_name);
        names.map(str::to_owned).collect()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SandboxEntry {
    pub(crate) name: String,
    pub(crate) id: SandboxId,
    pub(crate) state: SandboxState,
    pub(crate) last_turn: TurnNo,
    /// A [`SavedSandbox`].
    pub(crate) record: Blob,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ImageEntry {
    /// The name of its row in the store.
    pub(crate) name: String,
    pub(crate) tree: TreeId,
    /// The record as the store has it.
    pub(crate) record: Blob,
}

impl ImageEntry {
    /// Returns the name that users know, or `None` for an image that hosts keep for themselves.
    pub(crate) fn public_name(&self) -> Option<&str> {
        Some(unqualify_image_name(&self.name)).filter(|name| !name.starts_with('.'))
    }

    /// Whether any sandbox may need it, as it does the init of an older release.
    pub(crate) fn serves_all(&self) -> bool {
        self.public_name().is_none()
            && !unqualify_image_name(&self.name).starts_with(LAYER_PREFIX)
            && find_volume_name(&self.name).is_none()
    }
}

/// Names the image or the volume in a row, for the list of problems.
pub(crate) fn describe_row(row: &str) -> String {
    match find_volume_name(row) {
        Some(volume) => format!("volume {volume}"),
        None => format!("image {row}"),
    }
}

/// The store's records of one sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedSandbox {
    pub(crate) epoch: Epoch,
    pub(crate) turns: u64,
    /// The tree of its image.
    pub(crate) image: TreeId,
    /// The sealed description, with the annotation.
    #[serde(with = "hex::serde")]
    pub(crate) meta: Vec<u8>,
    #[serde(with = "hex::serde")]
    pub(crate) labels: Vec<u8>,
    /// Each has the encoded history rows of a range of turns.
    pub(crate) pages: Vec<Blob>,
    /// A user has stopped it, so a retention rule may let it expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_stopped: bool,
    /// Its ledger and its transaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rows: Vec<SavedRow>,
}

/// A sealed row of a sandbox or of the domain.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedRow {
    pub(crate) key: String,
    pub(crate) version: u64,
    #[serde(with = "hex::serde")]
    pub(crate) value: Vec<u8>,
    pub(crate) attachment: Blob,
}

pub(crate) fn encode_json(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("a record has only text keys")
}

pub(crate) fn decode_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let decoded = serde_json::from_slice(bytes);
    decoded.map_err(|e| BackupError::caused_by(ErrorKind::Corruption, "a record is unreadable", e))
}

/// Opens the record of an image, which is plain JSON if an old release wrote it.
pub(crate) fn open_image(key: &DomainKey, record: &[u8]) -> Result<ImageInfo> {
    if record.starts_with(b"{") {
        return decode_json(record);
    }
    open_sealed(key, record)
}

pub(crate) fn open_sealed<T: DeserializeOwned>(key: &DomainKey, record: &[u8]) -> Result<T> {
    decode_json(&SealedRecord::decode(record)?.open(key)?)
}
