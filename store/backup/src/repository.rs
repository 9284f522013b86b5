//! The objects at a location: snapshots, packs, their indexes, and marks of damaged packs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use tidepool_proto::api::backup::{BackupInfo, BackupList};
use tidepool_proto::{DomainId, DomainKey, ErrorKind};

use crate::bucket::Bucket;
use crate::error::{BackupError, Result};
use crate::index::{Index, PackId, PackIndex};
use crate::key_file::NamedKey;
use crate::lock::Lock;
use crate::sealing;
use crate::snapshot::{Snapshot, decode_json, encode_json};

const VERSION: u32 = 1;
const LABEL: &str = "tidepool-backup.json";
const SNAPSHOTS: &str = "snapshots";
pub(crate) const PACKS: &str = "packs";
pub(crate) const INDEXES: &str = "indexes";
pub(crate) const DAMAGED: &str = "damaged";
/// The most small requests at once.
pub(crate) const PARALLEL_REQUESTS: usize = 8;

/// Receives the stage of an operation and the bytes done in it. It must not block.
pub type Progress = Arc<dyn Fn(&str, u64) + Send + Sync>;

/// Tells in clear which key opens the backups.
#[derive(Serialize, Deserialize)]
struct Label {
    version: u32,
    domain: DomainId,
    key_id: String,
}

/// The snapshots at a location, oldest first.
#[derive(Default)]
pub(crate) struct Snapshots {
    pub(crate) readable: Vec<Snapshot>,
    pub(crate) unreadable: Vec<u64>,
}

/// The backups of one domain at one location.
#[derive(Clone)]
pub struct Repository {
    pub bucket: Bucket,
    key: NamedKey,
    has_label: bool,
}

impl Repository {
    /// Opens the backups in a bucket, which may have none. Refuses those of another key.
    pub async fn open(bucket: Bucket, key: NamedKey) -> Result<Self> {
        // All other objects prove their key themselves, so a lost label blocks no restore.
        let label = match bucket.read(LABEL).await {
            Ok(bytes) => decode_json::<Label>(&bytes).ok(),
            Err(e) if e.kind == ErrorKind::NotFound => None,
            Err(e) => return Err(e),
        };
        let location = &bucket.location;
        match &label {
            Some(label) if label.version != VERSION => {
                return Err(BackupError::invalid(format!(
                    "the backups in {location} have version {}; upgrade Tidepool",
                    label.version
                )));
            }
            Some(label) if label.domain != key.domain || label.key_id != key.id() => {
                let text = format!(
                    "the backups in {location} belong to domain {} with key {}, and this host has \
                     domain {} with key {}; to restore them, run `tidepool backup import-key` and \
                     then restart the daemon; for new backups, choose another location",
                    label.domain,
                    label.key_id,
                    key.domain,
                    key.id()
                );
                return Err(BackupError::new(ErrorKind::Conflict, text));
            }
            _ => {}
        }
        Ok(Self {
            has_label: label.is_some(),
            bucket,
            key,
        })
    }

    /// Returns whether a backup had been begun at the location when it was opened.
    pub fn has_label(&self) -> bool {
        self.has_label
    }

    pub(crate) fn key(&self) -> &DomainKey {
        &self.key.key
    }

    /// Takes the right to change the backups. `owner` is the id of this host.
    pub async fn lock(&self, owner: &str) -> Result<Lock> {
        Lock::acquire(&self.bucket, owner).await
    }

    /// Labels a new location. `found` must show that no other key has backups there.
    pub(crate) async fn write_label(&self, found: &Snapshots) -> Result<()> {
        if self.has_label {
            return Ok(());
        }
        if found.readable.is_empty() && !found.unreadable.is_empty() {
            let location = &self.bucket.location;
            let text = format!("{location} has backups of another key; choose another location");
            return Err(BackupError::new(ErrorKind::Conflict, text));
        }
        let label = Label {
            version: VERSION,
            domain: self.key.domain.clone(),
            key_id: self.key.id(),
        };
        self.bucket.write(LABEL, encode_json(&label).into()).await
    }

    fn derive_object_key(&self, name: &str) -> [u8; 32] {
        let purpose = "tidepool v1 object of a backup";
        self.key().derive(purpose, name.as_bytes())
    }

    async fn write_sealed(&self, name: &str, plain: Vec<u8>) -> Result<()> {
        let sealed = sealing::seal(&self.derive_object_key(name), name, plain);
        self.bucket.write(name, sealed.into()).await
    }

    async fn read_sealed(&self, name: &str) -> Result<Vec<u8>> {
        let sealed = self.bucket.read(name).await?;
        sealing::open(&self.derive_object_key(name), name, &sealed).map_err(|e| {
            let doing = format!("opening {name} in {}", self.bucket.location);
            BackupError::caused_by(ErrorKind::Corruption, doing, e)
        })
    }

    /// Lists the numbers of all backups, in ascending order.
    pub(crate) async fn list_numbers(&self) -> Result<Vec<u64>> {
        let objects = self.bucket.list(SNAPSHOTS).await?.into_iter();
        let numbers = objects.filter_map(|object| {
            let number = object.name.parse::<u32>().ok()?.into();
            (object.name == format_number(number)).then_some(number)
        });
        Ok(numbers.collect())
    }

    async fn read_snapshot(&self, number: u64) -> Result<Snapshot> {
        decode_json(&self.read_sealed(&name_snapshot(number)).await?)
    }

    /// Reads the snapshot with this number, or the newest one.
    pub(crate) async fn find_snapshot(&self, number: Option<u64>) -> Result<Snapshot> {
        let all = self.list_numbers().await?;
        let found = number.or(all.last().copied()).filter(|n| all.contains(n));
        match found {
            Some(number) => self.read_snapshot(number).await,
            None => Err(self.describe_missing(number)),
        }
    }

    pub(crate) fn describe_missing(&self, number: Option<u64>) -> BackupError {
        let number = number.map_or(String::new(), |n| format!(" {n}"));
        let text = format!("there is no backup{number} in {}", self.bucket.location);
        BackupError::new(ErrorKind::NotFound, text)
    }

    pub(crate) async fn read_snapshots(&self) -> Result<Snapshots> {
        let reads = stream::iter(self.list_numbers().await?);
        let reads = reads.map(|n| async move { (n, self.read_snapshot(n).await) });
        let mut reads = reads.buffered(PARALLEL_REQUESTS);
        let mut all = Snapshots::default();
        while let Some((number, read)) = reads.next().await {
            match read {
                Ok(snapshot) => all.readable.push(snapshot),
                Err(e) if e.is_damage() => all.unreadable.push(number),
                Err(e) => return Err(e),
            }
        }
        Ok(all)
    }

    pub async fn list_backups(&self) -> Result<BackupList> {
        let all = self.read_snapshots().await?;
        Ok(BackupList {
            location: self.bucket.location.to_string(),
            backups: all.readable.into_iter().map(|s| s.info).collect(),
            unreadable: all.unreadable,
        })
    }

    /// Describes the newest readable backup of a cluster.
    pub async fn find_newest(&self, cluster: &str) -> Result<Option<BackupInfo>> {
        for number in self.list_numbers().await?.into_iter().rev() {
            match self.read_snapshot(number).await {
                Ok(snapshot) if snapshot.info.cluster == cluster => return Ok(Some(snapshot.info)),
                Err(e) if !e.is_damage() => return Err(e),
                _ => {}
            }
        }
        Ok(None)
    }

    pub(crate) async fn write_snapshot(&self, lock: &Lock, snapshot: &Snapshot) -> Result<()> {
        let name = name_snapshot(snapshot.info.number);
        lock.guard(self.write_sealed(&name, encode_json(snapshot)))
            .await
    }

    pub(crate) async fn delete_snapshot(&self, lock: &Lock, number: u64) -> Result<()> {
        lock.guard(self.bucket.delete(&name_snapshot(number))).await
    }

    /// Lists the packs that have an object in `folder`, with the length of that object.
    pub(crate) async fn list_packs(&self, folder: &str) -> Result<BTreeMap<PackId, u64>> {
        let objects = self.bucket.list(folder).await?.into_iter();
        let packs = objects.filter_map(|object| Some((PackId::parse(&object.name)?, object.len)));
        Ok(packs.collect())
    }

    /// Writes a pack, then its index.
    pub(crate) async fn write_pack(&self, id: PackId, pack: Bytes, index: PackIndex) -> Result<()> {
        self.bucket.write(&name_object(PACKS, id), pack).await?;
        let name = name_object(INDEXES, id);
        self.write_sealed(&name, index.encode()).await
    }

    pub(crate) async fn read_pack_index(&self, id: PackId) -> Result<PackIndex> {
        let plain = self.read_sealed(&name_object(INDEXES, id)).await?;
        Ok(PackIndex::decode(id, &plain)?)
    }

    /// Reads the indexes of packs. Leaves out a pack whose index is damaged, or does not fit the
    /// pack's length in `lens`.
    pub(crate) async fn read_index(
        &self,
        packs: Vec<PackId>,
        lens: Option<&BTreeMap<PackId, u64>>,
    ) -> Result<Index> {
        let reads =
            stream::iter(packs).map(|id| async move { (id, self.read_pack_index(id).await) });
        let mut reads = reads.buffered(PARALLEL_REQUESTS);
        let mut index = Index::default();
        while let Some((id, read)) = reads.next().await {
            match read {
                Ok(pack) if lens.is_none_or(|lens| lens.get(&id) == Some(&pack.count_bytes())) => {
                    index.add_pack(id, pack);
                }
                Err(e) if !e.is_damage() => return Err(e),
                _ => tracing::warn!(pack = %id, "a pack of the backups is missing or damaged"),
            }
        }
        Ok(index)
    }

    /// Keeps later backups from using these packs.
    pub(crate) async fn mark_damaged(&self, packs: &BTreeSet<PackId>) -> Result<()> {
        for id in packs {
            let content = Bytes::from_static(b"No new backup uses this pack.\n");
            let name = name_object(DAMAGED, *id);
            self.bucket.write(&name, content).await?;
        }
        Ok(())
    }
}

pub(crate) fn name_object(folder: &str, id: PackId) -> String {
    format!("{folder}/{id}")
}

fn format_number(number: u64) -> String {
    format!("{number:010}")
}

fn name_snapshot(number: u64) -> String {
    format!("{SNAPSHOTS}/{}", format_number(number))
}
