//! Reads the files of a volume, and changes those of a volume without a writer.

use axum::body::Body;
use futures::StreamExt;
use tidepool_fs::subtree::{EditedTree, FileEdit, edit_file, list_files};
use tidepool_fs::{ChunkSink, load_content, split_content};
use tidepool_proto::api::files::FileKind;
use tidepool_proto::api::volumes::{VolumeEntry, VolumePath};
use tidepool_proto::tree::{Content, Entry, Kind};
use tidepool_proto::{ChunkName, GcRound};
use tidepool_scheduler_core::chunking::Chunker;
use tidepool_scheduler_core::engine::Urgency;
use tokio::task::block_in_place;

use super::trees::{Pinned, edit_trees, read_trees};
use super::{Version, Volumes};
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::store::transfer::{Store, UploadSink};

const MAX_LISTED: usize = 100_000;
const MAX_UPLOAD_BYTES: u64 = 64 << 30;

impl Volumes<'_> {
    pub async fn describe_path(self, name: &str, path: &str) -> Result<VolumeEntry> {
        Ok(describe_entry(self.find_entry(name, path).await?))
    }

    pub async fn list_dir(self, name: &str, query: &VolumePath) -> Result<Vec<VolumeEntry>> {
        let depth = query.depth.unwrap_or(1);
        if depth == 0 {
            return Err(HostError::invalid("the depth of a list is at least 1"));
        }
        let found = self.list_entries(name, &query.path, depth).await?;
        if found.len() > MAX_LISTED {
            let text = format!("the list has over {MAX_LISTED} entries; ask for fewer files");
            return Err(HostError::invalid(text));
        }
        Ok(found.into_iter().map(describe_entry).collect())
    }

    /// Returns the bytes of a file. A failure midway breaks the stream.
    pub async fn read_file(self, name: &str, path: &str) -> Result<Body> {
        let (path, entry) = self.find_entry(name, path).await?;
        let Kind::File { content, .. } = entry.kind else {
            return Err(HostError::invalid(format!("{path} is not a regular file")));
        };
        let parts = read_trees(self.0, move |source| Ok(split_content(source, content)?));
        let (parts, store) = (parts.await?, self.0.clone());
        let load = move |part: Content| {
            let store = store.clone();
            async move { read_trees(&store, move |source| Ok(load_content(source, part)?)).await }
        };
        Ok(Body::from_stream(futures::stream::iter(parts).then(load)))
    }

    async fn find_entry(self, name: &str, path: &str) -> Result<(String, Entry)> {
        let found = self.list_entries(name, path, 0).await?.pop();
        found.ok_or_else(|| HostError::not_found(format!("{path:.300} does not exist")))
    }

    async fn list_entries(
        self,
        name: &str,
        path: &str,
        depth: u32,
    ) -> Result<Vec<(String, Entry)>> {
        let (files, path) = (self.read(name).await?.files, path.to_owned());
        read_trees(self.0, move |source| {
            list_files(source, &files, &path, depth)
        })
        .await
    }

    /// Changes a version that has no writer. `round` is that of the content in `edit`. Returns
    /// `None` if the version is outdated, or if a collection has begun.
    pub async fn edit_version(
        self,
        version: Version,
        edit: FileEdit,
        round: GcRound,
    ) -> Result<Option<EditedTree>> {
        let files = version.files;
        let edited = edit_trees(self.0, move |access| {
            let edited = edit_file(access, &files, &edit)?;
            Ok((edited.tree.store(access)?, edited))
        });
        let ((tree, edited), pinned) = edited.await?;
        let mut record = version.row.record.clone();
        (record.writer, record.is_saved_by_writer) = (None, false);
        let (saved, before, after) = (&mut record.saved, edited.before, edited.after);
        saved.tree = tree;
        saved.bytes = (saved.bytes.saturating_sub(before.bytes)).saturating_add(after.bytes);
        saved.files = saved.files.saturating_sub(before.files) + after.files;
        let round = round.lower(version.round).lower(pinned.round());
        let is_stored = self.swap(Some(&version.row), &record, round).await?;
        Ok(is_stored.then_some(edited))
    }
}

/// Sends the body of a request to the store, as the content of a file.
pub async fn upload_content(store: &Store, body: Body) -> Result<(Content, Pinned)> {
    let upload = store.upload(None, Priority::new(Urgency::Bulk));
    let content = chunk_body(store, body, upload.sink()).await;
    // If the upload failed, that is why chunking failed too.
    let pinned = Pinned::finish(store, upload).await?;
    Ok((content?, pinned))
}

async fn chunk_body(store: &Store, body: Body, mut sink: UploadSink) -> Result<Content> {
    let (mut chunker, mut pieces) = (Chunker::new(&store.key), body.into_data_stream());
    let mut emit = move |name, plain: &[u8], links: &[ChunkName]| sink.chunk(name, plain, links);
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|e| HostError::invalid(format!("the upload broke: {e}")))?;
        if chunker.len() + piece.len() as u64 > MAX_UPLOAD_BYTES {
            let text = format!("an uploaded file has at most {MAX_UPLOAD_BYTES} bytes");
            return Err(HostError::invalid(text));
        }
        block_in_place(|| chunker.push(&piece, &mut emit)).map_err(HostError::caused_by)?;
    }
    block_in_place(|| chunker.finish_content(&mut emit)).map_err(HostError::caused_by)
}

pub fn describe_entry((path, entry): (String, Entry)) -> VolumeEntry {
    let (kind, bytes, link) = match &entry.kind {
        Kind::File { content, .. } => (FileKind::File, content.len(), None),
        Kind::Dir { .. } => (FileKind::Directory, 0, None),
        Kind::Symlink { target } => (FileKind::Other, target.len() as u64, Some(target)),
        _ => (FileKind::Other, 0, None),
    };
    let meta = &entry.meta;
    let millis = i64::from(meta.mtime_ns / 1_000_000);
    VolumeEntry {
        path,
        kind,
        bytes,
        mode: meta.mode,
        uid: meta.uid,
        gid: meta.gid,
        modified_ms: meta.mtime_s.saturating_mul(1000).saturating_add(millis),
        link: link.map(|target| String::from_utf8_lossy(target).into_owned()),
    }
}
