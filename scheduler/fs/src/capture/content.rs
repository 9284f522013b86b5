//! Reads the content of a regular file into chunks, for `entry`: all of it, or the changed ranges
//! of a large one.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use tidepool_proto::ChunkName;
use tidepool_proto::tree::{Content, MAX_INLINE};
use tidepool_scheduler_core::chunking::{Chunker, ChunkingError, build_content};
use tidepool_scheduler_core::rechunking::{BlockMap, FileChange, StoredRecipe, rechunk_file};

use super::context::{
    CaptureContext, CaptureError, KnownRanges, changed_error, chunking_error, display_path,
    emitter, io_error,
};
use super::large_files::{FileVersion, LARGE_FILE_BYTES};
use crate::block_set::BlockSet;
use crate::fiemap::sync_and_map;
use crate::file_parts::{FilePart, ReadError, read_parts};
use crate::sys::{self, Stat};

#[derive(Clone, Copy)]
pub(super) struct OpenFile<'a> {
    pub(super) fd: BorrowedFd<'a>,
    pub(super) stat: &'a Stat,
    pub(super) path: &'a [u8],
}

pub(super) struct ReadContent {
    pub(super) content: Content,
    /// The blocks of the file for which the content has data.
    pub(super) data: BlockSet,
}

impl CaptureContext<'_> {
    pub(super) fn capture_content(
        &mut self,
        file: OpenFile<'_>,
    ) -> Result<ReadContent, CaptureError> {
        self.read_files += 1;
        let Some(mut ranges) = self.ranges.take_if(|_| file.stat.size >= LARGE_FILE_BYTES) else {
            return self.read_whole(file);
        };
        let content = self.read_large(file, &mut ranges);
        self.ranges = Some(ranges);
        content
    }

    /// Reads as little as is safe, and remembers the file for the next capture.
    fn read_large(
        &mut self,
        file: OpenFile<'_>,
        ranges: &mut KnownRanges<'_>,
    ) -> Result<ReadContent, CaptureError> {
        let (files, ino) = (&mut *ranges.files, file.stat.ino);
        let old = (ranges.previous).and_then(|index| files.load_recipe(ino, index, ranges.source));
        // A direct write that is under way could end after the read, and pass for part of the sync.
        let (whole, blocks) = if old.is_none() && files.disk.is_idle() {
            let (content, blocks) = self.read_beside_sync(file)?;
            (Some(content), blocks)
        } else {
            (None, sync_and_map(file.fd, file.stat.size))
        };
        files.note_writes();
        let (read, recipe) = match (whole, old.zip(files.accepted.get(&ino)), &blocks) {
            (Some(read), ..) => (read, None),
            (None, Some((old_recipe, version)), Some(new_blocks)) => {
                let change = FileChange {
                    old_recipe: &old_recipe,
                    old_blocks: &version.blocks,
                    new_blocks,
                };
                let recipe = self.read_changes(file, &change)?;
                let (content, data) = (
                    recipe.to_content(),
                    BlockSet::of_segments(recipe.segments()),
                );
                (ReadContent { content, data }, Some(Arc::new(recipe)))
            }
            _ => (self.read_whole(file)?, None),
        };
        if let Some(blocks) = blocks {
            let version = FileVersion {
                content: read.content.clone(),
                blocks,
                recipe,
            };
            files.captured.insert(ino, version);
        }
        Ok(read)
    }

    /// Reads a whole file while its dirty pages go to the disk.
    fn read_beside_sync(
        &mut self,
        file: OpenFile<'_>,
    ) -> Result<(ReadContent, Option<BlockMap>), CaptureError> {
        std::thread::scope(|scope| {
            let map = move || sync_and_map(file.fd, file.stat.size);
            let sync = std::thread::Builder::new().spawn_scoped(scope, map);
            let content = self.read_whole(file)?;
            Ok((content, sync.ok().and_then(|sync| sync.join().ok()?)))
        })
    }

    fn read_changes(
        &mut self,
        OpenFile { fd, path, .. }: OpenFile<'_>,
        change: &FileChange<'_>,
    ) -> Result<StoredRecipe, CaptureError> {
        let mut read = |at, buf: &mut [u8]| {
            self.read_bytes += buf.len() as u64;
            match sys::read_exact_at(fd, buf, at) {
                Ok(true) => Ok(()),
                Ok(false) => Err(changed_error(path)),
                Err(e) => Err(io_error("read", path, e)),
            }
        };
        let mut emit = |name, plain: &[u8], links: &[ChunkName]| {
            (self.sink.chunk(name, plain, links)).map_err(CaptureError::Sink)
        };
        rechunk_file(self.key, change, &mut read, &mut emit).map_err(|e| match e {
            ChunkingError::Sink(e) => e,
            e => CaptureError::Unsupported {
                path: display_path(path),
                why: e.to_string(),
            },
        })
    }

    fn read_whole(&mut self, file: OpenFile<'_>) -> Result<ReadContent, CaptureError> {
        let OpenFile { fd, stat, path } = file;
        let mut chunker = Chunker::new(self.key);
        let mut emit = emitter(self.sink);
        let read_bytes = &mut self.read_bytes;
        read_parts(fd, stat, &mut self.read_buf, |part| match part {
            FilePart::Hole { len } => chunker.push_hole(len, &mut emit),
            FilePart::Data { bytes, .. } => {
                chunker.push(bytes, &mut emit)?;
                *read_bytes += bytes.len() as u64;
                Ok(())
            }
        })
        .map_err(|e| match e {
            ReadError::Io(e) => io_error("read", path, e),
            ReadError::Consumer(e) => chunking_error(path, e),
            ReadError::Truncated => changed_error(path),
        })?;
        let fail = |e| chunking_error(path, e);
        let (data, content) = if chunker.len() <= MAX_INLINE as u64 {
            (
                BlockSet::of_length(chunker.len()),
                chunker.finish_content(&mut emit),
            )
        } else {
            let recipe = chunker.finish(&mut emit).map_err(fail)?;
            (
                BlockSet::of_segments(recipe.segments.iter()),
                build_content(self.key, recipe, &mut emit),
            )
        };
        let content = content.map_err(fail)?;
        Ok(ReadContent { content, data })
    }
}
