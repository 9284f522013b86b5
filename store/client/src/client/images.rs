//! Storing, reading, listing and removing the records of images, for `tidepool-host`.

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::wire::{self, request};
use tidepool_proto::{ChunkName, GcRound};

use super::Client;
use super::requests::none_if_not_found;
use crate::error::ClientError;

impl Client {
    /// Records an image. A taken name with another record is a conflict.
    ///
    /// `roots` are the chunks from which all chunks of the image are reachable. `round` is the
    /// lowest GC round in the replies to their upload.
    pub async fn put_image(
        &self,
        name: &str,
        record: Vec<u8>,
        roots: &[ChunkName],
        round: GcRound,
    ) -> Result<(), ClientError> {
        self.replace_image(name, None, record, roots, round).await
    }

    /// Like [`Client::put_image`], in place of the record `old`. It is a conflict if the name has
    /// another one by now.
    pub async fn replace_image(
        &self,
        name: &str,
        old: Option<&[u8]>,
        record: Vec<u8>,
        roots: &[ChunkName],
        round: GcRound,
    ) -> Result<(), ClientError> {
        let replaces = old.map(|old| Manifest::id_of(old).0.to_vec());
        let op = request::Op::PutImage(request::PutImage {
            name: name.to_owned(),
            record: record.into(),
            round: round.0,
            roots: wire::join_names(roots),
            replaces: replaces.unwrap_or_default().into(),
        });
        self.call_for_ack(op).await
    }

    /// Returns the record of an image.
    pub async fn image(&self, name: &str) -> Result<Option<Vec<u8>>, ClientError> {
        Ok(self.image_at(name).await?.map(|(record, _)| record))
    }

    /// Like [`Client::image`], with the GC round in which the image existed. A commit that uses its
    /// chunks names this round.
    pub async fn image_at(&self, name: &str) -> Result<Option<(Vec<u8>, GcRound)>, ClientError> {
        let op = request::Op::Image(request::Image {
            name: name.to_owned(),
        });
        let image = none_if_not_found(self.call_for_found(op).await)?;
        Ok(image.map(|i| (i.record.to_vec(), GcRound(i.round))))
    }

    /// Returns the name and record of every image, by name. Damaged ones are logged and left out.
    pub async fn images(&self) -> Result<Vec<(String, Vec<u8>)>, ClientError> {
        let mut out = Vec::new();
        let mut after = Bytes::new();
        loop {
            let op = request::Op::Images(request::After { after });
            let page = self.call_for_page(op).await?;
            let Some(last) = page.items.last() else {
                return Ok(out);
            };
            after = last.key.clone();
            for item in page.items {
                let name = String::from_utf8(item.key.to_vec())
                    .map_err(|_| ClientError::unexpected_reply())?;
                out.push((name, item.bytes.to_vec()));
            }
            if !page.more {
                return Ok(out);
            }
        }
    }

    /// As [`Client::images`], for at most `limit` names that begin with `prefix`.
    pub async fn list_images_with(
        &self,
        prefix: &str,
        limit: usize,
    ) -> Result<Vec<(String, Vec<u8>)>, ClientError> {
        let mut out: Vec<(String, Vec<u8>)> = Vec::new();
        while out.len() < limit {
            let op = request::Op::ImagePage(request::ImagePage {
                prefix: prefix.to_owned(),
                after: out.last().map(|(name, _)| name.clone()).unwrap_or_default(),
                limit: u32::try_from(limit - out.len()).unwrap_or(u32::MAX),
            });
            let page = self.call_for_page(op).await?;
            let is_last = !page.more || page.items.is_empty();
            for item in page.items {
                let name = String::from_utf8(item.key.to_vec())
                    .map_err(|_| ClientError::unexpected_reply())?;
                out.push((name, item.bytes.to_vec()));
            }
            if is_last {
                break;
            }
        }
        Ok(out)
    }

    /// Removes the record of an image. If the request was sent again, a missing image counts as
    /// removed.
    pub async fn remove_image(&self, name: &str) -> Result<(), ClientError> {
        let op = request::Op::RemoveImage(request::Image {
            name: name.to_owned(),
        });
        match self.call_for_ack(op).await {
            Err(e) if e.may_be_own_removal() => Ok(()),
            other => other,
        }
    }
}
