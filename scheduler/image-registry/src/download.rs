//! Fetches a blob into a file. A download goes on where an earlier one ended, even one of another
//! process.

use std::io::{self, Read};
use std::path::Path;

use reqwest::header::RANGE;
use reqwest::{Method, StatusCode};
use ring::digest::{Context, SHA256};
use tidepool_proto::ErrorKind;
use tokio::fs::{File, OpenOptions};
use tokio::io::AsyncWriteExt;

use crate::connection::Connection;
use crate::error::{RegistryError, Result};
use crate::repository::Repository;

/// Makes `file` the blob of `size` bytes with this SHA-256 `digest`. `on_progress` gets the length
/// of the file as it changes. Only one download at a time may use a file.
pub async fn download_blob(
    repository: &Repository,
    digest: &str,
    size: u64,
    file: &Path,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<()> {
    let download = Download {
        digest,
        size,
        file,
        on_progress,
    };
    let mut longest = download.measure();
    let has_advanced = || {
        let before = longest;
        longest = longest.max(download.measure());
        longest > before
    };
    let request = |connection| download.complete(connection);
    repository.ask(&request, has_advanced).await
}

struct Download<'a> {
    digest: &'a str,
    size: u64,
    file: &'a Path,
    on_progress: &'a (dyn Fn(u64) + Sync),
}

impl Download<'_> {
    fn measure(&self) -> u64 {
        std::fs::metadata(self.file).map_or(0, |meta| meta.len())
    }

    async fn complete(&self, connection: Connection) -> Result<()> {
        let mut options = OpenOptions::new();
        options.create(true).append(true).mode(0o600);
        let mut file = options.open(self.file).await.map_err(file_error)?;
        let start = self.measure();
        if start < self.size {
            let fetched = self.fetch_rest(connection, start, &mut file).await;
            file.flush().await.map_err(file_error)?;
            if self.measure() < self.size {
                fetched?;
                return Err(RegistryError::passing("a blob ended too early"));
            }
        }
        let path = self.file.to_owned();
        let hashed = tokio::task::spawn_blocking(move || hash_file(&path)).await;
        let found = hashed.map_err(io::Error::from).and_then(|found| found);
        if found.map_err(file_error)? == self.digest {
            (self.on_progress)(self.size);
            return Ok(());
        }
        file.set_len(0).await.map_err(file_error)?;
        let text = format!("blob {} does not match its digest", self.digest);
        // The fault may lie in the part that was there before.
        Err(match start {
            0 => RegistryError::new(ErrorKind::Failed, text),
            _ => RegistryError::passing(text),
        })
    }

    async fn fetch_rest(&self, c: Connection, mut len: u64, file: &mut File) -> Result<()> {
        let mut request = c.prepare(Method::GET, &format!("blobs/{}", self.digest));
        if len > 0 {
            request = request.header(RANGE, format!("bytes={len}-"));
        }
        let mut response = c.send(request).await?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            file.set_len(0).await.map_err(file_error)?;
            len = 0;
        }
        let expected = self.size - len;
        if let Some(sent) = response.content_length().filter(|sent| *sent != expected) {
            let text = format!("it sends {sent} bytes of {}, not {expected}", self.digest);
            return Err(RegistryError::new(ErrorKind::Failed, text));
        }
        while len < self.size
            && let Some(piece) = response.chunk().await?
        {
            file.write_all(&piece).await.map_err(file_error)?;
            len += piece.len() as u64;
            (self.on_progress)(len);
        }
        Ok(())
    }
}

fn file_error(e: io::Error) -> RegistryError {
    RegistryError::of_file(&e)
}

fn hash_file(path: &Path) -> io::Result<String> {
    let (mut file, mut context) = (std::fs::File::open(path)?, Context::new(&SHA256));
    let mut buf = vec![0; 1 << 18];
    loop {
        match file.read(&mut buf)? {
            0 => return Ok(format!("sha256:{}", hex::encode(context.finish()))),
            n => context.update(&buf[..n]),
        }
    }
}
