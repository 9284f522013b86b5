//! Requests to the objects of one location. Those to S3 are repeated after a failure.

use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use tidepool_basics::tasks;
use tidepool_proto::ErrorKind;

use crate::error::{BackupError, Result};
use crate::location::Location;
use crate::s3::{S3Bucket, S3Options};

/// `object_store` repeats a throttled request, but not one whose response breaks off.
const S3_ATTEMPTS: u32 = 8;
const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// An entry of a listing.
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) len: u64,
    /// By the clock of the server.
    pub(crate) modified_ms: i64,
}

/// An open location. Clones share its connections.
#[derive(Clone)]
pub struct Bucket {
    objects: Arc<dyn ObjectStore>,
    pub(crate) location: Arc<Location>,
    s3: Option<Arc<S3Bucket>>,
    /// The file system that a directory had when it was opened.
    device: Option<u64>,
    sent_bytes: Arc<AtomicU64>,
}

impl Bucket {
    /// Opens a location. With `create`, makes a directory whose parent exists.
    pub fn open(location: &Location, s3: &S3Options, create: bool) -> Result<Self> {
        let (objects, s3, device): (Arc<dyn ObjectStore>, _, _) = match location {
            Location::Directory(path) => (
                Arc::new(open_directory(path, create)?),
                None,
                read_device(path),
            ),
            Location::S3 { bucket, prefix } => {
                let s3 = Arc::new(S3Bucket::open(bucket, prefix, s3)?);
                (s3.objects.clone(), Some(s3), None)
            }
        };
        Ok(Self {
            objects,
            location: Arc::new(location.clone()),
            s3,
            device,
            sent_bytes: Arc::default(),
        })
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the bytes of all objects written since the location was opened.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Writes an object, whole and durably.
    pub(crate) async fn write(&self, name: &str, bytes: Bytes) -> Result<()> {
        let path = Path::from(name);
        self.check_device().await?;
        let put = || async {
            match &self.s3 {
                Some(s3) => s3.put(&path, &bytes).await,
                None => self
                    .objects
                    .put(&path, bytes.clone().into())
                    .await
                    .map(drop),
            }
        };
        self.repeat("writing", name, put).await.map_err(|mut e| {
            // A missing bucket is not the damage of one object.
            if e.is_damage() {
                e.kind = ErrorKind::Unavailable;
            }
            e
        })?;
        let len = bytes.len() as u64;
        self.sent_bytes.fetch_add(len, Ordering::Relaxed);
        Ok(())
    }

    /// After an unmount, a write would make the directory anew on the disk below.
    async fn check_device(&self) -> Result<()> {
        let Location::Directory(path) = Location::clone(&self.location) else {
            return Ok(());
        };
        if tasks::spawn_blocking(move || read_device(&path)).await? == self.device {
            return Ok(());
        }
        let text = format!("{} has vanished; mount its disk again", self.location);
        Err(BackupError::new(ErrorKind::Unavailable, text))
    }

    pub(crate) async fn read(&self, name: &str) -> Result<Bytes> {
        let path = Path::from(name);
        let get = || async { self.objects.get(&path).await?.bytes().await };
        self.repeat("reading", name, get).await
    }

    pub(crate) async fn read_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let path = Path::from(name);
        let get = || self.objects.get_range(&path, range.clone());
        self.repeat("reading", name, get).await
    }

    /// Lists the objects directly in a folder, by name.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Object>> {
        let path = Path::from(folder);
        let list = || self.objects.list(Some(&path)).try_collect::<Vec<_>>();
        let listed = self.repeat("listing", folder, list).await?;
        let objects = listed.into_iter().filter_map(|object| {
            let whole: &str = object.location.as_ref();
            let name = whole.strip_prefix(folder)?.strip_prefix('/')?;
            (!name.contains('/')).then(|| Object {
                name: name.to_owned(),
                len: object.size,
                modified_ms: object.last_modified.timestamp_millis(),
            })
        });
        let mut objects: Vec<_> = objects.collect();
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Deletes an object, if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        let path = Path::from(name);
        let delete = || self.objects.delete(&path);
        match self.repeat("deleting", name, delete).await {
            Err(e) if e.kind == ErrorKind::NotFound => Ok(()),
            deleted => deleted,
        }
    }

    async fn repeat<T, F>(&self, doing: &str, name: &str, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut attempt = 1;
        loop {
            let key = self.s3.as_ref().and_then(|s3| s3.last_key());
            let error = match request().await {
                Ok(result) => return Ok(result),
                Err(e) => e,
            };
            let kind = match &error {
                Error::NotFound { .. } => ErrorKind::NotFound,
                Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ErrorKind::Denied,
                _ if doing == "reading" && is_disk_error(&error) => ErrorKind::Corruption,
                _ => ErrorKind::Unavailable,
            };
            let may_pass = match (&self.s3, kind) {
                (Some(_), ErrorKind::Unavailable) => true,
                (Some(s3), ErrorKind::Denied) => s3.has_replaced(key).await,
                _ => false,
            };
            if !may_pass || attempt == S3_ATTEMPTS {
                let doing = format!("{doing} {name} in {}", self.location);
                return Err(BackupError::caused_by(kind, doing, error));
            }
            tracing::debug!(name, attempt, %error, "repeating a request to S3");
            tokio::time::sleep(FIRST_PAUSE * (1 << (attempt - 1))).await;
            attempt += 1;
        }
    }
}

const EIO: i32 = 5;

/// Whether a disk has failed, as it does at a bad sector. Other files may still be readable.
fn is_disk_error(error: &Error) -> bool {
    let first: &(dyn std::error::Error + 'static) = error;
    let causes = std::iter::successors(Some(first), |cause| cause.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
        .any(|cause| cause.raw_os_error() == Some(EIO))
}

fn open_directory(path: &std::path::Path, create: bool) -> Result<LocalFileSystem> {
    let shown = path.display();
    if create && !path.exists() {
        // Not its parents: they may be missing because a disk is not mounted.
        let made = std::fs::DirBuilder::new().mode(0o700).create(path);
        let parent = path.parent().unwrap_or(path);
        let synced = made.and_then(|()| std::fs::File::open(parent)?.sync_all());
        synced.map_err(|e| {
            BackupError::caused_by(ErrorKind::Invalid, format!("making {shown}"), e)
        })?;
    }
    if !path.is_dir() {
        let text = format!("this host has no directory {shown}");
        return Err(BackupError::new(ErrorKind::NotFound, text));
    }
    let objects = LocalFileSystem::new_with_prefix(path)
        .map_err(|e| BackupError::caused_by(ErrorKind::Invalid, format!("opening {shown}"), e))?;
    Ok(objects.with_fsync(true))
}

fn read_device(path: &std::path::Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| found.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn file_that_the_disk_cannot_read_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        let location = Location::Directory(dir.path().into());
        let bucket = Bucket::open(&location, &S3Options::default(), false).unwrap();
        let read = || async {
            let source = Box::new(std::io::Error::from_raw_os_error(EIO));
            Err::<(), _>(Error::Generic { store: "", source })
        };
        let failed = bucket.repeat("reading", "pack", read).await.unwrap_err();
        assert!(failed.is_damage(), "{failed}");
        let failed = bucket.repeat("writing", "pack", read).await.unwrap_err();
        assert_eq!(failed.kind, ErrorKind::Unavailable);
    }
}
