//! Puts the sandboxes and images of a backup into a store. It changes none that exists there, so it
//! can be repeated after a failure.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::api::backup::{BackupProblem, RestoreBackup, RestoredBackup, SandboxInBackup};
use tidepool_proto::api::store::RunGc;
use tidepool_proto::history::{HistoryRow, MAX_IMPORT_BYTES, decode_rows, encode_rows, list_roots};
use tidepool_proto::reservations::SEALED_ROWS;
use tidepool_proto::volume::{BLOCKED_NAME_MS, VolumeRecord, find_volume_name};
use tidepool_proto::wire::request::{ImportHistory, ImportSandbox, WriteRow};
use tidepool_proto::{ChunkName, DomainKey, Epoch, ErrorKind, TreeId};
use tidepool_store_client::Client;
use tidepool_store_client::operator::gc::run_gc;

use crate::chunk_upload::ChunkUpload;
use crate::error::{BackupError, Result};
use crate::pack_reader::PackReader;
use crate::repository::{Progress, Repository};
use crate::rule_warning::warn_about_rules;
use crate::snapshot::{
    Catalog, ImageEntry, SandboxEntry, SavedRow, SavedSandbox, Snapshot, describe_row, open_image,
    open_sealed,
};

/// How long the collection before the return of a removed sandbox waits for uploads.
const COLLECTION_GRACE_MS: u64 = 10_000;

/// Fits a row of the domain to the cluster that gets it. It also sees rows that exist there.
pub type RowAdapter = Arc<dyn Fn(WriteRow) -> Result<WriteRow> + Send + Sync>;

/// The cluster that a backup is restored into.
pub struct Destination {
    /// A host's client.
    pub store: Client,
    /// Runs the collection that a recently removed sandbox needs before it comes back.
    pub operator: Option<Client>,
    pub adapt_row: RowAdapter,
    pub progress: Progress,
}

/// Restores records and chunks, and starts nothing. Each sandbox of the result has the state that
/// it had at the backup.
pub async fn restore_backup(
    repository: &Repository,
    request: &RestoreBackup,
    destination: &Destination,
) -> Result<RestoredBackup> {
    (destination.progress)("reading the indexes", 0);
    let snapshot = choose_snapshot(repository, request.backup).await?;
    let reader = PackReader::open(repository, &snapshot).await?;
    let mut catalog: Catalog = reader.read_record(&snapshot.catalog).await?;
    let is_all = request.sandboxes.is_empty();
    if !is_all {
        catalog.sandboxes = select_sandboxes(catalog.sandboxes, &request.sandboxes, &snapshot)?;
    }
    let mut restorer = Restorer {
        destination,
        key: repository.key(),
        reader: &reader,
        upload: ChunkUpload::new(&destination.store, &reader, destination.progress.clone()),
        result: RestoredBackup {
            failed: Vec::from_iter(snapshot.info.missing.iter().filter(|_| is_all).cloned()),
            backup: snapshot.info,
            sandboxes: Vec::new(),
            images: Vec::new(),
            volumes: Vec::new(),
            existing: Vec::new(),
            warnings: Vec::new(),
            stored_bytes: 0,
        },
        used_images: HashSet::new(),
    };
    let restored = restorer.restore_catalog(&catalog, is_all).await;
    restorer.upload.end_session().await;
    let mut result = restorer.result;
    result.stored_bytes = restorer.upload.stored_bytes;
    match restored {
        Err(e) if result.sandboxes.is_empty() => return Err(e),
        // The caller still has to start those that are back.
        Err(e) => result.failed.push(BackupProblem {
            subject: "the rest of the backup".into(),
            reason: format!("{e}; repeat the restore"),
        }),
        Ok(()) => {}
    }
    Ok(result)
}

/// The newest backup may be one that the new cluster has made of itself, so it does not guess.
async fn choose_snapshot(repository: &Repository, number: Option<u64>) -> Result<Snapshot> {
    if number.is_none() {
        let all = repository.read_snapshots().await?.readable.into_iter();
        let newest: BTreeMap<_, _> = all.map(|s| (s.info.cluster.clone(), s.info)).collect();
        if newest.len() > 1 {
            let described = newest.values().map(|backup| {
                let (number, sandboxes) = (backup.number, backup.sandboxes);
                format!("{number} ({sandboxes} sandboxes)")
            });
            return Err(BackupError::invalid(format!(
                "{} has backups of several clusters, whose newest are {}; choose one with --backup",
                repository.bucket.location,
                described.collect::<Vec<_>>().join(", ")
            )));
        }
    }
    repository.find_snapshot(number).await
}

fn select_sandboxes(
    mut all: Vec<SandboxEntry>,
    names: &[String],
    snapshot: &Snapshot,
) -> Result<Vec<SandboxEntry>> {
    all.retain(|entry| names.contains(&entry.name));
    let is_absent = |name: &&String| all.iter().all(|entry| entry.name != **name);
    let Some(absent) = names.iter().find(is_absent) else {
        return Ok(all);
    };
    let text = format!(
        "backup {} has no sandbox {absent:.80?}; `tidepool backup show` lists those it has",
        snapshot.info.number
    );
    Err(BackupError::new(ErrorKind::NotFound, text))
}

struct Restorer<'a> {
    destination: &'a Destination,
    key: &'a DomainKey,
    reader: &'a PackReader,
    upload: ChunkUpload<'a>,
    result: RestoredBackup,
    used_images: HashSet<TreeId>,
}

impl Restorer<'_> {
    async fn restore_catalog(&mut self, catalog: &Catalog, is_all: bool) -> Result<()> {
        // The return of one sandbox must not bring back a secret that was removed.
        if is_all {
            let restored = self.restore_domain_rows(&catalog.rows).await;
            self.note_failure("secrets".into(), restored)?;
        }
        for entry in &catalog.sandboxes {
            let restored = self.restore_sandbox(entry).await;
            self.note_failure(format!("sandbox {}", entry.name), restored)?;
        }
        for image in &catalog.images {
            let restored = match find_volume_name(&image.name) {
                Some(name) => self.restore_volume(name, image, catalog, is_all).await,
                None if is_all || self.used_images.contains(&image.tree) || image.serves_all() => {
                    self.restore_image(image).await
                }
                None => continue,
            };
            self.note_failure(describe_row(&image.name), restored)?;
        }
        Ok(())
    }

    /// Restores a volume that the cluster lacks: with all others, or with its writer.
    async fn restore_volume(
        &mut self,
        name: &str,
        row: &ImageEntry,
        catalog: &Catalog,
        is_all: bool,
    ) -> Result<()> {
        let (store, record) = (&self.destination.store, self.reader.read_blob(&row.record));
        let named = open_sealed::<VolumeRecord>(self.key, &record.await?)?.writer;
        let named = named.map(|writer| writer.id);
        let writer = catalog.sandboxes.iter().find(|s| Some(s.id) == named);
        if !is_all && writer.is_none() {
            return Ok(());
        }
        let (existing, present) = read_volume_row(store, self.key, &row.name).await?.unzip();
        if let Some(present) = present.filter(|present| present.removed_ms.is_none()) {
            let present = present.writer;
            if let Some(writer) = writer.filter(|_| present.map(|writer| writer.id) != named) {
                let reason = format!(
                    "it has a copy of the volume {name}, and the volume in the cluster is unchanged"
                );
                self.warn(writer, reason);
            }
            return Ok(());
        }
        self.put_row(row, existing.as_deref()).await?;
        self.result.volumes.push(name.to_owned());
        if let Some(writer) = writer
            && store.sandbox(writer.id).await?.is_none()
        {
            let text = format!("it lacks the changes of its writer {}", writer.name);
            return Err(BackupError::new(ErrorKind::Failed, text));
        }
        Ok(())
    }

    /// Goes on after a failure that concerns only one sandbox or image.
    fn note_failure(&mut self, subject: String, restored: Result<()>) -> Result<()> {
        match restored {
            Err(e) if !matches!(e.kind, ErrorKind::Unavailable | ErrorKind::Denied) => {
                let reason = e.to_string();
                self.result.failed.push(BackupProblem { subject, reason });
                Ok(())
            }
            restored => restored,
        }
    }

    async fn restore_domain_rows(&self, rows: &[SavedRow]) -> Result<()> {
        let store = &self.destination.store;
        // Each restored sandbox reserves its part of a quota when it starts.
        for saved in rows.iter().filter(|row| !row.key.starts_with(SEALED_ROWS)) {
            let row = (self.destination.adapt_row)(self.read_row(saved).await?)?;
            if store.read_row(None, &row.key).await?.is_none() {
                store.write_row(None, row).await?;
            }
        }
        Ok(())
    }

    async fn read_row(&self, saved: &SavedRow) -> Result<WriteRow> {
        Ok(WriteRow {
            key: saved.key.clone(),
            version: saved.version,
            value: saved.value.clone().into(),
            attachment: self.reader.read_blob(&saved.attachment).await?.into(),
            ..WriteRow::default()
        })
    }

    async fn restore_image(&mut self, image: &ImageEntry) -> Result<()> {
        let store = &self.destination.store;
        if let Some(existing) = store.image(&image.name).await? {
            let is_equal = open_image(self.key, &existing)?.tree == image.tree;
            // A hidden image is named by its content, apart from its file times.
            if is_equal || image.public_name().is_none() {
                return Ok(());
            }
            let text = "another image has this name; restored sandboxes keep their own";
            return Err(BackupError::new(ErrorKind::Conflict, text));
        }
        self.put_row(image, None).await
    }

    async fn put_row(&mut self, image: &ImageEntry, old: Option<&[u8]>) -> Result<()> {
        let store = &self.destination.store;
        let record = self.reader.read_blob(&image.record).await?;
        let roots = [ChunkName(image.tree.0)];
        loop {
            let round = self.upload.send_chunks(&roots).await?;
            let put = store.replace_image(&image.name, old, record.clone(), &roots, round);
            match put.await {
                Err(e) if e.upload_again() => self.upload.forget_pins().await?,
                put => break put?,
            }
        }
        self.upload.note_commit();
        self.result
            .images
            .extend(image.public_name().map(str::to_owned));
        Ok(())
    }

    async fn restore_sandbox(&mut self, entry: &SandboxEntry) -> Result<()> {
        let store = &self.destination.store;
        let saved: SavedSandbox = self.reader.read_record(&entry.record).await?;
        self.used_images.insert(saved.image);
        if store.sandbox(entry.id).await?.is_some_and(|s| s.turns > 0) {
            self.result.existing.push(entry.name.clone());
            return Ok(());
        }
        let epoch = self.begin_import(entry, &saved).await?;
        if let Err(e) = self.import_history(entry, &saved, epoch).await {
            // If the store is away too, the next restore takes the unfinished import over.
            let _ = store.remove_sandbox(entry.id, epoch).await;
            return Err(e);
        }
        self.result.sandboxes.push(SandboxInBackup {
            name: entry.name.clone(),
            id: entry.id,
            state: entry.state,
            turn: entry.last_turn,
        });
        if saved.is_stopped
            && let Err(e) = store.mark_stopped(entry.id, epoch).await
        {
            let reason = format!("it does not expire until `tidepool sandbox rm` stops it: {e}");
            self.warn(entry, reason);
        }
        Ok(())
    }

    fn warn(&mut self, entry: &SandboxEntry, reason: String) {
        let subject = format!("sandbox {}", entry.name);
        self.result.warnings.push(BackupProblem { subject, reason });
    }

    async fn begin_import(&mut self, entry: &SandboxEntry, saved: &SavedSandbox) -> Result<Epoch> {
        let store = &self.destination.store;
        let begin = ImportSandbox {
            id: Bytes::copy_from_slice(&entry.id.0),
            name: entry.name.clone(),
            meta: saved.meta.clone().into(),
            labels: saved.labels.clone().into(),
            epoch: saved.epoch.next().0,
            token: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
        };
        let collection = RunGc {
            grace_ms: Some(COLLECTION_GRACE_MS),
            ..RunGc::default()
        };
        let mut begun = store.import_sandbox(begin.clone()).await;
        // Twice: the first collection may have begun before the removal.
        for _ in 0..2 {
            if let (Err(e), Some(operator)) = (&begun, &self.destination.operator)
                && e.upload_again()
            {
                (self.destination.progress)("collecting removed sandboxes", 0);
                self.upload.end_session().await;
                run_gc(operator, &collection).await?;
                begun = store.import_sandbox(begin.clone()).await;
            }
        }
        Ok(begun?)
    }

    async fn import_history(
        &mut self,
        entry: &SandboxEntry,
        saved: &SavedSandbox,
        epoch: Epoch,
    ) -> Result<()> {
        let store = &self.destination.store;
        let empty = ImportHistory {
            sandbox: Bytes::copy_from_slice(&entry.id.0),
            epoch: epoch.0,
            rows: encode_rows(&[]).into(),
            ..ImportHistory::default()
        };
        for page in &saved.pages {
            let rows = decode_rows(&self.reader.read_blob(page).await?)?;
            for part in split_rows(&rows) {
                let roots = list_roots(part)?;
                loop {
                    let part = ImportHistory {
                        rows: encode_rows(part).into(),
                        round: self.upload.send_chunks(&roots).await?.0,
                        ..empty.clone()
                    };
                    match store.import_history(part).await {
                        Err(e) if e.upload_again() => self.upload.forget_pins().await?,
                        imported => break imported?,
                    }
                }
                self.upload.note_commit();
            }
        }
        for row in &saved.rows {
            store
                .write_row(Some((entry.id, epoch)), self.read_row(row).await?)
                .await?;
        }
        if !saved.rows.is_empty() {
            let reason = "its ledger lacks the writes after the backup, which may be sent again";
            self.warn(entry, reason.into());
        }
        // Rules apply from the end of the import on.
        let operator = self.destination.operator.as_ref();
        if let Some(reason) = warn_about_rules(store, operator, entry).await? {
            self.warn(entry, reason);
        }
        let end = ImportHistory {
            turns: saved.turns,
            last_turn: entry.last_turn.0,
            ..empty
        };
        Ok(store.import_history(end).await?)
    }
}

/// Splits rows into parts that fit one request each.
fn split_rows(mut rows: &[HistoryRow]) -> Vec<&[HistoryRow]> {
    let mut parts = Vec::new();
    while !rows.is_empty() {
        let mut bytes = 0;
        let fitting = rows.iter().take_while(|row| {
            bytes += row.estimate_len();
            bytes < MAX_IMPORT_BYTES
        });
        let (part, rest) = rows.split_at(fitting.count().max(1));
        parts.push(part);
        rows = rest;
    }
    parts
}

/// Returns the sealed and the open record, once that of a removed volume may be replaced.
async fn read_volume_row(
    store: &Client,
    key: &DomainKey,
    name: &str,
) -> Result<Option<(Vec<u8>, VolumeRecord)>> {
    let mut awaited = None;
    while let Some(sealed) = store.image(name).await? {
        let record: VolumeRecord = open_sealed(key, &sealed)?;
        if record.removed_ms.is_none() || record.removed_ms == awaited {
            return Ok(Some((sealed, record)));
        }
        awaited = record.removed_ms;
        tokio::time::sleep(Duration::from_millis(BLOCKED_NAME_MS)).await;
    }
    Ok(None)
}
