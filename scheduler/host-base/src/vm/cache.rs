//! The files that microVMs share: images, templates and restored memory. Each user has hard links to
//! them, so a file with one link is unused, since its change time.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_basics::tasks;

use crate::clock::now_ms;
use crate::disks::Disks;
use crate::error::{Context, Result};
use crate::keyed_locks::KeyedLocks;
use crate::state::state_dir::StagingDir;

/// Entries with this prefix, and all on a disk that runs short, stay only for [`SHORT_TIME`].
pub(super) const SHORT_LIVED: &str = "restored-";
const SHORT_TIME: Duration = Duration::from_secs(20);
const NOTE: &str = "note";

pub(super) struct FileCache {
    dir: PathBuf,
    locks: KeyedLocks,
}

impl FileCache {
    /// Removes the entries of other editions.
    pub(super) fn start(
        top: &Path,
        edition: &str,
        keep: Duration,
        disks: &Arc<Disks>,
    ) -> Result<Arc<Self>> {
        for other in fs::read_dir(top).into_iter().flatten().flatten() {
            if other.file_name() != edition {
                disks.trash.discard(&other.path())?;
            }
        }
        let cache = Arc::new(Self {
            dir: top.join(edition),
            locks: KeyedLocks::default(),
        });
        tasks::spawn(keep_evicting(Arc::downgrade(&cache), keep, disks.clone()));
        Ok(cache)
    }

    /// Links the files of an entry into `to`. If it is missing, `make` fills a new directory first.
    pub(super) async fn link<F>(
        &self,
        name: &str,
        to: &Path,
        make: impl FnOnce(PathBuf) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let (_making, entry) = (self.locks.lock(name).await, self.dir.join(name));
        if !entry.exists() {
            fs::create_dir_all(&self.dir).context("making the cache of microVMs")?;
            // Beside the edition, so that the next daemon removes it.
            let new = StagingDir::create(&self.dir.with_file_name(""), "new-")?;
            make(new.path().to_owned()).await?;
            fs::rename(new.path(), &entry).context("keeping the files of a microVM")?;
        }
        let link = |file: io::Result<fs::DirEntry>| {
            file.and_then(|f| fs::hard_link(f.path(), to.join(f.file_name())))
        };
        fs::read_dir(entry)
            .and_then(|mut files| files.try_for_each(link))
            .context("linking the files of a microVM")
    }

    /// Reads a value that holds for this edition.
    pub(super) fn read_note<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&fs::read(self.dir.join(NOTE)).ok()?).ok()
    }

    pub(super) fn write_note(&self, note: &impl Serialize) -> io::Result<()> {
        fs::write(self.dir.join(NOTE), serde_json::to_vec(note)?)
    }
}

fn is_unused(entry: &Path, time: Duration) -> bool {
    let since = (now_ms() / 1000).saturating_sub(time.as_secs()) as i64;
    let is_old = |file: fs::DirEntry| {
        file.metadata()
            .is_ok_and(|m| m.nlink() == 1 && m.ctime() < since)
    };
    fs::read_dir(entry).is_ok_and(|files| files.flatten().all(is_old))
}

async fn keep_evicting(cache: Weak<FileCache>, keep: Duration, disks: Arc<Disks>) {
    while let Some(cache) = cache.upgrade() {
        for entry in fs::read_dir(&cache.dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_urgent =
                name.starts_with(SHORT_LIVED) || disks.space.is_short().unwrap_or(false);
            let _linking = cache.locks.lock(&name).await;
            if is_unused(&entry.path(), if is_urgent { SHORT_TIME } else { keep })
                && let Err(error) = disks.trash.discard(&entry.path())
            {
                tracing::warn!(name, %error, "cannot evict files of microVMs");
            }
        }
        drop(cache);
        tokio::time::sleep(SHORT_TIME).await;
    }
}
