//! Named volumes in the store: their creation and removal, their writers, and their newest files.
//! `operations/` puts them into sandboxes. See `docs/design/94-volumes.md`.
//!
//! A volume's files are those of its row, unless the row names a writer that exists and has a
//! checkpoint. Every change of a row is a compare-and-set.

pub mod files;
mod rows;
pub mod trees;

use std::time::Duration;

use tidepool_fs::subtree::{Subtree, SubtreeError, extract_mount};
use tidepool_proto::api::ImageInfo;
use tidepool_proto::api::volumes::{VolumeInfo, VolumeWriter};
use tidepool_proto::ids::valid_label;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::{is_visible, strip_team};
use tidepool_proto::volume::{BLOCKED_NAME_MS, VolumeRecord, name_row};
use tidepool_proto::{ErrorKind, ErrorReason, GcRound, SandboxId, TreeId};

use self::rows::Row;
use self::trees::{Pinned, edit_trees, read_trees};
use crate::clock::now_ms;
use crate::error::{HostError, Obstacle, Result};
use crate::key::check_key;
use crate::store::transfer::Store;

const MAX_NAME: usize = 63;
/// The most times a change is sent while others change the same volume.
pub const MAX_TRIES: usize = 32;
/// Sandboxes run as any user, so all may write into a new volume.
const TOP_MODE: u32 = 0o777;
/// The store cannot remove a row on a condition. So a host asks for at most this time, which is
/// far below [`BLOCKED_NAME_MS`].
const REMOVAL_TIME: Duration = Duration::from_secs(3);

/// The volumes of this host's domain.
#[derive(Clone, Copy)]
pub struct Volumes<'a>(pub &'a Store);

/// A volume at one moment.
pub struct Version {
    row: Row,
    pub files: Subtree,
    /// A round of the collection in which the files were in the store.
    pub round: GcRound,
    pub writer: Option<VolumeWriter>,
}

impl Volumes<'_> {
    pub async fn create(self, name: &str, key: &str) -> Result<VolumeInfo> {
        check_name(name)?;
        check_key(key)?;
        for _ in 0..MAX_TRIES {
            let old = self.find_any_row(name).await?;
            match old.as_ref().map(|old| (&old.record, old.record.removed_ms)) {
                Some((record, None)) if !key.is_empty() && record.key == key => {
                    return self.describe(name, record).await;
                }
                Some((_, None)) => {
                    let text = format!("a volume {name} exists already");
                    return Err(HostError::conflict(text));
                }
                Some((_, Some(removed_ms))) if now_ms() < removed_ms + BLOCKED_NAME_MS => {
                    let text = format!("the volume {name} is being removed; repeat the request");
                    return Err(HostError::new(ErrorKind::Unavailable, text));
                }
                _ => {}
            }
            let (mut record, pinned) = self.build_empty_record(name).await?;
            record.key = key.to_owned();
            if self.swap(old.as_ref(), &record, pinned.round()).await? {
                return self.describe(name, &record).await;
            }
        }
        Err(describe_contention(name))
    }

    async fn build_empty_record(self, name: &str) -> Result<(VolumeRecord, Pinned)> {
        let (store, now) = (self.0, now_ms());
        let empty = Subtree::new(TOP_MODE, now);
        let (tree, pinned) = edit_trees(store, move |access| empty.store(access)).await?;
        let record = VolumeRecord {
            saved: ImageInfo {
                created_ms: now,
                ..ImageInfo::new(name_row(&store.domain, name), tree, store.domain.clone())
            },
            writer: None,
            is_saved_by_writer: false,
            key: String::new(),
            removed_ms: None,
        };
        Ok((record, pinned))
    }

    /// Lists the volumes of a team, or all, by name.
    pub async fn list(self, team: Option<&str>) -> Result<Vec<VolumeInfo>> {
        let mut all = Vec::new();
        for (name, record) in self.list_records().await? {
            if is_visible(team, &name) {
                all.push(self.describe(&name, &record).await?);
            }
        }
        Ok(all)
    }

    pub async fn show(self, name: &str) -> Result<VolumeInfo> {
        let row = self.require_row(name).await?;
        self.describe(name, &row.record).await
    }

    async fn describe(self, name: &str, record: &VolumeRecord) -> Result<VolumeInfo> {
        let writer = self.find_writer(record).await?;
        Ok(VolumeInfo {
            name: name.to_owned(),
            created_ms: record.saved.created_ms,
            bytes: writer.is_none().then_some(record.saved.bytes),
            files: writer.is_none().then_some(record.saved.files),
            writer,
        })
    }

    /// A retention rule removes a stopped writer without telling its volumes.
    async fn find_writer(self, record: &VolumeRecord) -> Result<Option<VolumeWriter>> {
        let Some(writer) = &record.writer else {
            return Ok(None);
        };
        let sandbox = self.0.client.sandbox(writer.id).await?;
        Ok(sandbox.map(|_| writer.clone()))
    }

    /// Removes a volume. With `force`, its writer goes on with the files as its own.
    pub async fn remove(self, name: &str, force: bool) -> Result<VolumeInfo> {
        for _ in 0..MAX_TRIES {
            let row = self.require_row(name).await?;
            let info = self.describe(name, &row.record).await?;
            if let Some(writer) = info.writer.as_ref().filter(|_| !force) {
                return Err(describe_use(name, writer, "add --force"));
            }
            match self.mark_removed(name, &row).await {
                Ok(false) => continue,
                Ok(true) => {}
                // Removals must free a full store, in which no sandbox can become the writer.
                Err(e) if e.obstacle == Some(Obstacle::DiskFull) => {
                    self.0.client.remove_image(&row.record.saved.name).await?;
                    return Ok(info);
                }
                Err(e) => return Err(e),
            }
            let removal = self.0.client.remove_image(&row.record.saved.name);
            let removed = tokio::time::timeout(REMOVAL_TIME, removal).await;
            if !matches!(removed, Ok(Ok(()))) {
                tracing::info!(volume = name, ?removed, "a removed volume keeps its row");
            }
            return Ok(info);
        }
        Err(describe_contention(name))
    }

    async fn mark_removed(self, name: &str, row: &Row) -> Result<bool> {
        let (mut record, pinned) = self.build_empty_record(name).await?;
        record.removed_ms = Some(now_ms());
        self.swap(Some(row), &record, pinned.round()).await
    }

    /// Reads the files that were last committed.
    pub async fn read(self, name: &str) -> Result<Version> {
        for _ in 0..MAX_TRIES {
            let row = self.require_row(name).await?;
            let writer = self.find_writer(&row.record).await?;
            // A writer that has just gone has saved its files in a newer row.
            if writer != row.record.writer && self.require_row(name).await?.record != row.record {
                continue;
            }
            let committed = match &writer {
                Some(writer) => self.read_committed(writer).await,
                None => Ok(None),
            };
            let (files, round) = match committed {
                Ok(Some(committed)) => committed,
                Ok(None) => (self.load_tree(row.record.saved.tree).await?, row.round),
                Err(e) if e.kind == ErrorKind::NotFound => continue,
                Err(e) => return Err(e.context(format!("reading the volume {name}"))),
            };
            return Ok(Version {
                row,
                files,
                round,
                writer,
            });
        }
        Err(describe_contention(name))
    }

    pub async fn load_tree(self, tree: TreeId) -> Result<Subtree> {
        read_trees(self.0, move |source| Subtree::load(source, tree)).await
    }

    /// Finds a volume in its writer's newest checkpoint. Returns `None` before the first turn.
    ///
    /// # Errors
    /// Not found if the sandbox or that checkpoint has just been removed.
    async fn read_committed(self, writer: &VolumeWriter) -> Result<Option<(Subtree, GcRound)>> {
        let Some(turn) = self.0.newest_turn(writer.id).await? else {
            return Ok(None);
        };
        let client = &self.0.client;
        let (manifest, round) = client.manifest_at(writer.id, turn.checkpoint).await?;
        let (upper, path) = (Manifest::decode(&manifest)?.upper, writer.path.clone());
        let found = read_trees(self.0, move |source| {
            match extract_mount(source, upper, &path) {
                Err(SubtreeError::Missing(_)) => Ok(None),
                found => found.map(Some),
            }
        });
        let files = found.await?.ok_or_else(|| {
            let (sandbox, path) = (&writer.sandbox, &writer.path);
            let text = format!("the newest checkpoint of {sandbox} has lost the directory {path}");
            HostError::new(ErrorKind::Corruption, text)
        })?;
        Ok(Some((files, round)))
    }

    /// Makes a sandbox that exists in the store the volume's writer. Returns the volume's files.
    pub async fn claim(self, name: &str, writer: &VolumeWriter) -> Result<Subtree> {
        for _ in 0..MAX_TRIES {
            let version = self.read(name).await?;
            match &version.writer {
                Some(other) if other.id == writer.id => return Ok(version.files),
                Some(other) => return Err(describe_second_writer(name, other)),
                None => {}
            }
            if self.set_writer(&version.row, Some(writer)).await? {
                return Ok(version.files);
            }
        }
        Err(describe_contention(name))
    }

    async fn set_writer(self, row: &Row, writer: Option<&VolumeWriter>) -> Result<bool> {
        let record = VolumeRecord {
            writer: writer.cloned(),
            is_saved_by_writer: false,
            ..row.record.clone()
        };
        self.swap(Some(row), &record, row.round).await
    }

    /// Puts the files of a writer's newest checkpoint into the row, so that the sandbox may go. It
    /// does nothing if that sandbox is not the writer.
    pub async fn save(self, name: &str, sandbox: SandboxId) -> Result<()> {
        for _ in 0..MAX_TRIES {
            let Some(row) = self.find_row_of_writer(name, sandbox).await? else {
                return Ok(());
            };
            let Some(writer) = self.find_writer(&row.record).await? else {
                return Ok(());
            };
            let (files, round) = match self.read_committed(&writer).await {
                Ok(Some(committed)) => committed,
                Ok(None) => return Ok(()),
                Err(e) if e.kind == ErrorKind::NotFound => continue,
                Err(e) => return Err(e),
            };
            let stored = edit_trees(self.0, move |access| {
                Ok((files.store(access)?, files.measure(access.source)?))
            });
            let ((tree, totals), pinned) = stored.await?;
            let mut record = row.record.clone();
            (record.saved.tree, record.is_saved_by_writer) = (tree, true);
            (record.saved.bytes, record.saved.files) = (totals.bytes, totals.files);
            let round = round.lower(pinned.round());
            if record == row.record || self.swap(Some(&row), &record, round).await? {
                return Ok(());
            }
        }
        Err(describe_contention(name))
    }

    /// Takes a removed sandbox out of the row. A conflict means that others have done so.
    pub async fn release(self, name: &str, sandbox: SandboxId) -> Result<()> {
        if let Some(row) = self.find_row_of_writer(name, sandbox).await? {
            self.set_writer(&row, None).await?;
        }
        Ok(())
    }

    /// Releases the volumes that a removed writer has saved. Otherwise that sandbox could return
    /// from an older backup, and take them back with it.
    pub async fn release_abandoned(self) -> Result<()> {
        for (name, record) in self.list_records().await? {
            if let Some(writer) = record.writer.as_ref().filter(|_| record.is_saved_by_writer)
                && self.find_writer(&record).await?.is_none()
            {
                self.release(&name, writer.id).await?;
            }
        }
        Ok(())
    }

    pub async fn is_written_by(self, name: &str, sandbox: SandboxId) -> Result<bool> {
        Ok(self.find_row_of_writer(name, sandbox).await?.is_some())
    }

    async fn find_row_of_writer(self, name: &str, sandbox: SandboxId) -> Result<Option<Row>> {
        let is_writer = |row: &Row| (row.record.writer.as_ref()).is_some_and(|w| w.id == sandbox);
        Ok(self.find_any_row(name).await?.filter(is_writer))
    }
}

fn check_name(name: &str) -> Result<()> {
    if valid_label(strip_team(name), MAX_NAME) {
        return Ok(());
    }
    Err(HostError::invalid(format!(
        "\"{name:.100}\" cannot name a volume: use 1 to {MAX_NAME} letters, digits and . _ -, \
         beginning with a letter or digit"
    )))
}

pub fn describe_second_writer(name: &str, writer: &VolumeWriter) -> HostError {
    describe_use(name, writer, "attach the volume read-only")
}

/// Refuses a request because of a volume's writer, and names the ways on.
pub fn describe_use(name: &str, writer: &VolumeWriter, other_way: &str) -> HostError {
    let sandbox = &writer.sandbox;
    let text = format!(
        "the sandbox {sandbox} is the writer of the volume {name}; {other_way}, or first run \
         `tidepool sandbox rm {sandbox} --forget`"
    );
    HostError::conflict(text).because(ErrorReason::VolumeInUse)
}

pub fn describe_contention(name: &str) -> HostError {
    let text = format!("other requests keep changing the volume {name}; repeat the request");
    HostError::new(ErrorKind::Unavailable, text)
}
