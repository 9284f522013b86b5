//! The rows of volumes, which lie among those of the images.

use tidepool_proto::volume::ROW_PREFIX;
use tidepool_proto::volume::{VolumeRecord, find_volume_name, name_row};
use tidepool_proto::{ChunkName, ErrorKind, GcRound};

use super::{Volumes, check_name};
use crate::error::{HostError, Result};

pub(super) struct Row {
    pub(super) record: VolumeRecord,
    sealed: Vec<u8>,
    /// A round of the collection in which the row existed.
    pub(super) round: GcRound,
}

impl Volumes<'_> {
    /// Also finds the row of a removed volume.
    pub(super) async fn find_any_row(self, name: &str) -> Result<Option<Row>> {
        let key = name_row(&self.0.domain, name);
        let Some((sealed, round)) = self.0.client.image_at(&key).await? else {
            return Ok(None);
        };
        Ok(self.open_record(name, &sealed)?.map(|record| Row {
            record,
            sealed,
            round,
        }))
    }

    pub(super) async fn require_row(self, name: &str) -> Result<Row> {
        check_name(name)?;
        let row = self.find_any_row(name).await?;
        let row = row.filter(|row| row.record.removed_ms.is_none());
        row.ok_or_else(|| {
            HostError::not_found(format!(
                "there is no volume {name}; `tidepool volume create {name}` makes it"
            ))
        })
    }

    /// Lists the names and records of all volumes.
    pub(super) async fn list_records(self) -> Result<Vec<(String, VolumeRecord)>> {
        let mut all = Vec::new();
        for (key, sealed) in self
            .0
            .client
            .list_images_with(ROW_PREFIX, usize::MAX)
            .await?
        {
            if let Some(name) = find_volume_name(&key)
                && let Some(record) = self.open_record(name, &sealed)?
                && record.removed_ms.is_none()
            {
                all.push((name.to_owned(), record));
            }
        }
        Ok(all)
    }

    fn open_record(self, name: &str, sealed: &[u8]) -> Result<Option<VolumeRecord>> {
        self.0.open_record(&format!("volume {name}"), sealed)
    }

    /// Stores a record in place of `old`. Returns false if the row has changed meanwhile, or if a
    /// collection has begun since `round`.
    pub(super) async fn swap(
        self,
        old: Option<&Row>,
        new: &VolumeRecord,
        round: GcRound,
    ) -> Result<bool> {
        let (key, roots) = (&new.saved.name, [ChunkName(new.saved.tree.0)]);
        let (old, new) = (old.map(|old| &old.sealed[..]), self.0.seal_record(new));
        let client = &self.0.client;
        match client.replace_image(key, old, new, &roots, round).await {
            Ok(()) => Ok(true),
            Err(e) if e.upload_again() || e.kind() == ErrorKind::Conflict => Ok(false),
            Err(e) => Err(e.into()),
        }
    }
}
