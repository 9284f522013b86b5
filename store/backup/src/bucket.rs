//! Requests to the objects of one location. Those to S3 are repeated after a failure.

use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, Error, ObjectStore, ObjectStoreExt, RetryConfig};
use tidepool_proto::ErrorKind;

use crate::error::{BackupError, Result};
use crate::location::{Credentials, Location, S3Options};

/// Enough for a pack on a slow line.
const REQUEST_TIME: Duration = Duration::from_secs(300);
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
    attempts: u32,
    sent_bytes: Arc<AtomicU64>,
}

impl Bucket {
    /// Opens a location. With `create`, makes a directory whose parent exists.
    pub fn open(location: &Location, s3: &S3Options, create: bool) -> Result<Self> {
        let (objects, attempts): (Arc<dyn ObjectStore>, _) = match location {
            Location::Directory(path) => (Arc::new(open_directory(path, create)?), 1),
            Location::S3 { bucket, prefix } => {
                let objects = configure_s3(bucket, s3)?.build().map_err(|e| {
                    BackupError::caused_by(ErrorKind::Invalid, format!("opening {location}"), e)
                })?;
                let objects = PrefixStore::new(objects, prefix.clone());
                (Arc::new(objects), S3_ATTEMPTS)
            }
        };
        Ok(Self {
            objects,
            location: Arc::new(location.clone()),
            attempts,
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
        let put = || self.objects.put(&path, bytes.clone().into());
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
            if kind != ErrorKind::Unavailable || attempt == self.attempts {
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

fn configure_s3(bucket: &str, options: &S3Options) -> Result<AmazonS3Builder> {
    // A builder without a key asks the metadata address of the cloud.
    let mut builder = match options.load_credentials()? {
        Credentials::InstanceRole => AmazonS3Builder::new(),
        Credentials::Key { id, secret, token } => {
            let builder = AmazonS3Builder::new().with_access_key_id(id);
            let builder = builder.with_secret_access_key(secret);
            token.into_iter().fold(builder, AmazonS3Builder::with_token)
        }
    };
    let mut is_plain = false;
    if let Some(endpoint) = &options.endpoint {
        let url = reqwest::Url::parse(endpoint).ok();
        let Some(url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
            return Err(BackupError::invalid(format!(
                "invalid `backup-endpoint` {endpoint:?}: use https://HOST:PORT"
            )));
        };
        is_plain = url.scheme() == "http";
        builder = builder.with_endpoint(url.as_str());
    }
    if let Some(region) = &options.region {
        if !tidepool_proto::ids::valid_label(region, 63) {
            let text = format!("invalid `backup-region` {region:?}: use a name like eu-west-1");
            return Err(BackupError::invalid(text));
        }
        builder = builder.with_region(region);
    }
    // reqwest takes the provider of the process. The call fails only if that is set already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = ClientOptions::new()
        .with_timeout(REQUEST_TIME)
        .with_allow_http(is_plain)
        .with_no_system_certificates(is_plain);
    let retry = RetryConfig {
        max_retries: 3,
        ..RetryConfig::default()
    };
    let builder = builder.with_bucket_name(bucket).with_retry(retry);
    Ok(builder.with_client_options(client))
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
