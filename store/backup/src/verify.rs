//! Reads a whole backup, and finds the sandboxes and images that it could not restore.

use std::collections::{BTreeSet, HashSet};

use futures::{StreamExt, stream};
use tidepool_basics::tasks;
use tidepool_proto::api::backup::{BackupProblem, VerifiedBackup};
use tidepool_proto::history::{decode_rows, list_roots};
use tidepool_proto::{ChunkName, ErrorKind};

use crate::error::{BackupError, Result};
use crate::index::PackId;
use crate::pack_reader::PackReader;
use crate::repository::{PACKS, Progress, Repository, name_object};
use crate::snapshot::{Catalog, ImageEntry, SandboxEntry, SavedSandbox, describe_row};
use crate::walk::Walk;

const PARALLEL_PACKS: usize = 3;

/// Verifies the backup with this number, or the newest one. Later backups avoid its damaged packs.
pub async fn verify_backup(
    repository: &Repository,
    number: Option<u64>,
    progress: Progress,
) -> Result<VerifiedBackup> {
    let snapshot = repository.find_snapshot(number).await?;
    let mut verifier = Verifier {
        reader: PackReader::open(repository, &snapshot).await?,
        damaged: HashSet::new(),
        whole: HashSet::new(),
    };
    let (mut read_bytes, mut damaged_packs) = (0, BTreeSet::new());
    let checks = stream::iter(snapshot.packs.clone());
    let checks = checks.map(|id| async move { (id, check_pack(repository, id).await) });
    let mut checks = checks.buffer_unordered(PARALLEL_PACKS);
    while let Some((id, checked)) = checks.next().await {
        let pack = match checked {
            Err(e) if e.is_damage() => CheckedPack::default(),
            checked => checked?,
        };
        if !pack.is_whole {
            damaged_packs.insert(id);
        }
        read_bytes += pack.len;
        verifier
            .damaged
            .extend(pack.damaged.into_iter().map(|name| (id, name)));
        progress("reading packs", read_bytes);
    }
    let damaged = verifier.check_catalog(&snapshot.catalog).await?;
    if !damaged_packs.is_empty() {
        let number = snapshot.info.number;
        if !repository.list_numbers().await?.contains(&number) {
            let text = format!("backup {number} was deleted while it was verified");
            return Err(BackupError::new(ErrorKind::Conflict, text));
        }
        // The credentials may allow only reads.
        if let Err(e) = repository.mark_damaged(&damaged_packs).await {
            tracing::error!(error = %e, "cannot mark the damaged packs of a backup");
        }
    }
    Ok(VerifiedBackup {
        packs: snapshot.packs.len() as u64,
        backup: snapshot.info,
        read_bytes,
        damaged_packs: damaged_packs.iter().map(ToString::to_string).collect(),
        damaged,
    })
}

#[derive(Default)]
struct CheckedPack {
    len: u64,
    is_whole: bool,
    damaged: Vec<ChunkName>,
}

async fn check_pack(repository: &Repository, id: PackId) -> Result<CheckedPack> {
    let index = repository.read_pack_index(id).await?;
    let pack = repository.bucket.read(&name_object(PACKS, id)).await?;
    let key = repository.key().clone();
    let check = move || {
        let mut damaged = Vec::new();
        for (name, place) in &index.0 {
            let body = pack.get(place.range()).unwrap_or_default();
            if key.open(name, body).is_err() {
                damaged.push(*name);
            }
        }
        let len = pack.len() as u64;
        CheckedPack {
            len,
            is_whole: damaged.is_empty() && len == index.count_bytes(),
            damaged,
        }
    };
    Ok(tasks::spawn_blocking(check).await?)
}

/// Follows the records and links of a backup as a restore would.
struct Verifier {
    reader: PackReader,
    damaged: HashSet<(PackId, ChunkName)>,
    /// Chunks that are readable, with all chunks below them.
    whole: HashSet<ChunkName>,
}

impl Verifier {
    async fn check_catalog(&mut self, blob: &[ChunkName]) -> Result<Vec<BackupProblem>> {
        let mut problems = Vec::new();
        let mut note = |subject: String, checked: Result<()>| match checked {
            Err(e) if e.is_damage() => {
                let reason = e.to_string();
                problems.push(BackupProblem { subject, reason });
                Ok(())
            }
            checked => checked,
        };
        let catalog: Catalog = match self.reader.read_record(blob).await {
            Ok(catalog) => catalog,
            Err(e) => {
                note("the list of all sandboxes and images".into(), Err(e))?;
                Catalog::default()
            }
        };
        for image in &catalog.images {
            let checked = self.check_image(image).await;
            note(describe_row(&image.name), checked)?;
        }
        for sandbox in &catalog.sandboxes {
            let checked = self.check_sandbox(sandbox).await;
            note(format!("sandbox {}", sandbox.name), checked)?;
        }
        Ok(problems)
    }

    async fn check_image(&mut self, image: &ImageEntry) -> Result<()> {
        self.reader.read_blob(&image.record).await?;
        self.check_chunks(&[ChunkName(image.tree.0)]).await
    }

    async fn check_sandbox(&mut self, entry: &SandboxEntry) -> Result<()> {
        let sandbox: SavedSandbox = self.reader.read_record(&entry.record).await?;
        for row in &sandbox.rows {
            self.reader.read_blob(&row.attachment).await?;
        }
        for page in &sandbox.pages {
            let rows = decode_rows(&self.reader.read_blob(page).await?)?;
            self.check_chunks(&list_roots(&rows)?).await?;
        }
        Ok(())
    }

    async fn check_chunks(&mut self, roots: &[ChunkName]) -> Result<()> {
        let mut walk = Walk::new(roots);
        loop {
            let mut batch = self.reader.take_batch(&mut walk, &self.whole)?;
            if batch.is_empty() {
                walk.finish(&mut self.whole);
                return Ok(());
            }
            // Reading a damaged body gives the error that a restore would have.
            batch.retain(|(name, at)| at.is_linked || self.damaged.contains(&(at.pack, *name)));
            for (_, body) in self.reader.read_bodies(batch).await? {
                walk.follow_links(&body)?;
            }
        }
    }
}
