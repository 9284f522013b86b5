//! Makes a backup: copies the records of the store, and those of their chunks that no pack has.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use tidepool_basics::tasks;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::backup::{BackupInfo, BackupProblem};
use tidepool_proto::history::{HistoryRow, encode_rows, list_roots};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::volume::{VolumeRecord, find_volume_name};
use tidepool_proto::{ChunkName, DomainKey, ErrorKind, SandboxId, TurnNo, body};
use tidepool_store_client::Client;

use crate::error::{BackupError, Result};
use crate::history::{HistoryReader, find_broken_checkpoints};
use crate::hold::hold_during;
use crate::index::Index;
use crate::lock::Lock;
use crate::pack_writer::PackWriter;
use crate::repository::{DAMAGED, INDEXES, PACKS, Progress, Repository, Snapshots};
use crate::snapshot::{
    Catalog, ImageEntry, SandboxEntry, SavedRow, SavedSandbox, Snapshot, describe_row, encode_json,
    open_image, open_sealed,
};
use crate::walk::Walk;

/// The prefix of the rows with read lists. Backups leave them out, since hosts learn them again.
pub const READ_LIST_ROWS: &str = "reads/";
/// The most chunks of one read from the store. Each may have 1 MiB.
const BATCH_CHUNKS: usize = 64;
/// A checkpoint may go before it is held, or a new leader may collect before it learns of the hold.
const SANDBOX_TRIES: usize = 5;

/// The cluster that a backup is made of.
pub struct Source {
    /// A host's client, which sees one domain.
    pub store: Client,
    pub cluster: String,
    /// Sandboxes that are not listed count as running.
    pub states: HashMap<SandboxId, SandboxState>,
    pub now_ms: u64,
    /// The limit of the upload.
    pub bytes_per_s: Option<u64>,
    pub progress: Progress,
}

/// Makes a backup. It lacks, and names, the sandboxes and images that are damaged in the store.
pub async fn create_backup(
    repository: &Repository,
    lock: &Lock,
    source: Source,
) -> Result<BackupInfo> {
    (source.progress)("reading the indexes", 0);
    let earlier = repository.read_snapshots().await?;
    repository.write_label(&earlier).await?;
    let index = read_reusable_packs(repository, &earlier, &source.cluster).await?;
    let progress = source.progress.clone();
    let mut copier = Copier {
        source: &source,
        key: repository.key(),
        packs: PackWriter::new(repository, index, source.bytes_per_s, progress),
        missing: Vec::new(),
    };
    let catalog = copier.copy_all().await?;
    let catalog_blob = copier.packs.add_blob(&encode_json(&catalog)).await?;
    let written = copier.packs.finish().await?;
    let numbers = earlier.readable.iter().map(|s| s.info.number);
    let newest = numbers.chain(earlier.unreadable.iter().copied()).max();
    let snapshot = Snapshot {
        info: BackupInfo {
            number: newest.unwrap_or(0) + 1,
            created_ms: source.now_ms,
            cluster: source.cluster.clone(),
            sandboxes: catalog.sandboxes.len() as u64,
            images: catalog.list_public_images().len() as u64,
            bytes: written.bytes,
            added_bytes: written.added_bytes,
            missing: copier.missing,
        },
        catalog: catalog_blob,
        packs: written.packs,
    };
    repository.write_snapshot(lock, &snapshot).await?;
    Ok(snapshot.info)
}

/// Reads the indexes of the intact packs of each cluster's newest backup, and of backups that were
/// cut short.
async fn read_reusable_packs(
    repository: &Repository,
    earlier: &Snapshots,
    cluster: &str,
) -> Result<Index> {
    let mut clusters = BTreeSet::new();
    let mut newest: Vec<&Snapshot> = earlier.readable.iter().rev().collect();
    newest.retain(|snapshot| clusters.insert(snapshot.info.cluster.clone()));
    newest.sort_by_key(|snapshot| snapshot.info.cluster != cluster);
    let mut unlisted = repository.list_packs(INDEXES).await?;
    for id in earlier.readable.iter().flat_map(|s| &s.packs) {
        unlisted.remove(id);
    }
    let mut packs: Vec<_> = newest.iter().flat_map(|s| s.packs.clone()).collect();
    packs.extend(unlisted.keys());
    let mut excluded: HashSet<_> = repository.list_packs(DAMAGED).await?.into_keys().collect();
    packs.retain(|id| excluded.insert(*id));
    let lens = repository.list_packs(PACKS).await?;
    repository.read_index(packs, Some(&lens)).await
}

struct Copier<'a> {
    source: &'a Source,
    key: &'a DomainKey,
    packs: PackWriter,
    missing: Vec<BackupProblem>,
}

impl Copier<'_> {
    async fn copy_all(&mut self) -> Result<Catalog> {
        let mut all = self.source.store.take_inventory().await?;
        if all.damaged > 0 {
            self.missing.push(BackupProblem {
                subject: format!("{} sandboxes or images", all.damaged),
                reason: "their records in the store are damaged".into(),
            });
        }
        let rows = self.copy_rows(None).await.map(Some);
        let mut catalog = Catalog {
            rows: self
                .note_damage("secrets".into(), rows)?
                .unwrap_or_default(),
            ..Catalog::default()
        };
        let is_volume = |(name, _): &(String, Bytes)| find_volume_name(name).is_some();
        let (volumes, images): (Vec<_>, Vec<_>) = all.images.into_iter().partition(is_volume);
        for (name, record) in images {
            let copied = self.copy_image(&name, &record).await;
            let copied = self.note_damage(describe_row(&name), copied)?;
            catalog.images.extend(copied);
        }
        all.sandboxes.sort();
        for (name, id) in all.sandboxes {
            let copied = self.copy_whole_parts(&name, id).await;
            let copied = self.note_damage(format!("sandbox {name}"), copied)?;
            catalog.sandboxes.extend(copied);
        }
        // Last: a writer that was removed before its copy has left its files in the volume's row.
        for (name, _) in volumes {
            let copied = self.copy_volume(&name).await;
            let copied = self.note_damage(describe_row(&name), copied)?;
            catalog.images.extend(copied);
        }
        Ok(catalog)
    }

    /// Copies the present row of a volume. Returns `None` if the volume was removed.
    async fn copy_volume(&mut self, name: &str) -> Result<Option<ImageEntry>> {
        let store = &self.source.store;
        while let Some(record) = store.image(name).await? {
            let volume: VolumeRecord = open_sealed(self.key, &record)?;
            if volume.removed_ms.is_some() {
                break;
            }
            let roots = [ChunkName(volume.saved.tree.0)];
            let copied = hold_during(store, &roots, self.copy_image(name, &record)).await?;
            // Otherwise the row has changed, and a collection has taken its old chunks.
            if copied.is_some() {
                return Ok(copied);
            }
        }
        Ok(None)
    }

    /// Copies a sandbox without those of its older checkpoints that lack chunks.
    async fn copy_whole_parts(
        &mut self,
        name: &str,
        id: SandboxId,
    ) -> Result<Option<SandboxEntry>> {
        let mut broken = BTreeSet::new();
        let mut copied = self.copy_sandbox(id, &broken).await;
        for _ in 1..SANDBOX_TRIES {
            if copied.as_ref().is_err_and(BackupError::is_damage) {
                broken = find_broken_checkpoints(&self.source.store, id).await?;
                copied = self.copy_sandbox(id, &broken).await;
            }
        }
        if copied.is_ok() && !broken.is_empty() {
            self.missing.push(BackupProblem {
                subject: format!("older checkpoints of sandbox {name} ({})", broken.len()),
                reason: "the store lacks chunks of them; see `tidepool status`".into(),
            });
        }
        copied
    }

    /// The damage of one sandbox must not leave all others without a backup.
    fn note_damage<T>(&mut self, subject: String, copied: Result<Option<T>>) -> Result<Option<T>> {
        match copied {
            Err(e) if e.is_damage() => {
                let reason = e.to_string();
                self.missing.push(BackupProblem { subject, reason });
                Ok(None)
            }
            copied => copied,
        }
    }

    /// Returns `None` if the image was removed meanwhile.
    async fn copy_image(&mut self, name: &str, record: &[u8]) -> Result<Option<ImageEntry>> {
        let tree = open_image(self.key, record)?.tree;
        if let Err(e) = self.copy_chunks(&[ChunkName(tree.0)]).await {
            let now = self.source.store.image(name).await?;
            let is_removed = e.is_damage() && now.as_deref() != Some(record);
            return if is_removed { Ok(None) } else { Err(e) };
        }
        Ok(Some(ImageEntry {
            name: name.to_owned(),
            tree,
            record: self.packs.add_blob(record).await?,
        }))
    }

    /// Returns `None` if the sandbox was removed meanwhile, or its creation is unfinished.
    async fn copy_sandbox(
        &mut self,
        id: SandboxId,
        broken: &BTreeSet<TurnNo>,
    ) -> Result<Option<SandboxEntry>> {
        let store = &self.source.store;
        let Some(sandbox) = store.sandbox(id).await?.filter(|found| found.turns > 0) else {
            return Ok(None);
        };
        // All records first: they are read quickly, and then describe one moment.
        let mut history = HistoryReader::open(store, &sandbox).await?;
        let is_stopped = store.is_stopped(id).await?;
        let (mut pages, mut roots) = (Vec::new(), Vec::new());
        while let Some(mut rows) = history.read_page().await? {
            // Without its head a sandbox cannot be imported, so a broken one fails the copy.
            rows.retain(|row| match row {
                HistoryRow::Checkpoint { turn, manifest, .. } if broken.contains(turn) => {
                    Some(Manifest::id_of(manifest)) == sandbox.head
                }
                _ => true,
            });
            roots.extend(list_roots(&rows)?);
            pages.push(self.packs.add_blob(&encode_rows(&rows)).await?);
        }
        let image = history.finish()?;
        hold_during(store, &roots, self.copy_chunks(&roots)).await?;
        let saved = SavedSandbox {
            epoch: sandbox.epoch,
            turns: sandbox.turns,
            image,
            meta: sandbox.meta,
            labels: sandbox.labels,
            pages,
            is_stopped,
            // After the history, so that no checkpoint knows a write that the ledger lacks.
            rows: self.copy_rows(Some(id)).await?,
        };
        Ok(Some(SandboxEntry {
            name: sandbox.name,
            id,
            state: *self
                .source
                .states
                .get(&id)
                .unwrap_or(&SandboxState::Running),
            last_turn: sandbox.last_turn,
            record: self.packs.add_blob(&encode_json(&saved)).await?,
        }))
    }

    async fn copy_rows(&mut self, sandbox: Option<SandboxId>) -> Result<Vec<SavedRow>> {
        let store = &self.source.store;
        let mut saved = Vec::new();
        for listed in store.read_rows(sandbox, "", false).await? {
            if !listed.key.starts_with(READ_LIST_ROWS)
                && let Some(row) = store.read_row(sandbox, &listed.key).await?
            {
                saved.push(SavedRow {
                    key: row.key,
                    version: row.version,
                    value: row.value.into(),
                    attachment: self.packs.add_blob(&row.attachment).await?,
                });
            }
        }
        Ok(saved)
    }

    /// Follows all links, also below chunks that a pack has: a pack further down may be lost.
    async fn copy_chunks(&mut self, roots: &[ChunkName]) -> Result<()> {
        let mut walk = Walk::new(roots);
        loop {
            let mut names = Vec::new();
            while names.len() < BATCH_CHUNKS
                && let Some(name) = walk.take_next(&self.packs.needed)
            {
                if self.packs.find_place(&name).is_none_or(|at| at.is_linked) {
                    names.push(name);
                }
            }
            if names.is_empty() {
                walk.finish(&mut self.packs.needed);
                return Ok(());
            }
            let bodies = self.source.store.get(&names).await?;
            let key = self.key.clone();
            let seal_all = move || {
                let chunks = names.into_iter().zip(bodies);
                let sealed = chunks.map(|(name, body)| Ok((name, seal(&key, &name, body)?)));
                sealed.collect::<Result<Vec<_>>>()
            };
            for (name, body) in tasks::spawn_blocking(seal_all).await?? {
                walk.follow_links(&body)?;
                if self.packs.find_place(&name).is_none() {
                    self.packs.add_body(name, &body).await?;
                }
            }
        }
    }
}

/// Checks a body against its name. Seals it if an old release has stored it in clear.
fn seal(key: &DomainKey, name: &ChunkName, body: Bytes) -> Result<Bytes> {
    let plain = key.open_without_checksum(name, &body).map_err(|e| {
        BackupError::caused_by(ErrorKind::Corruption, format!("opening chunk {name}"), e)
    })?;
    if body::is_sealed(&body) {
        return Ok(body);
    }
    let links = body::links(&body)?;
    Ok(key
        .encode(name, &plain, &links, Some(rand::random()))
        .into())
}
