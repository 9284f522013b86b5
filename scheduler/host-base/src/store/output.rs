//! Output of commands: kept while a command runs, journaled in its turn, replayed for a repeated
//! key. `operations/exec/` spools and replays it; `journal.rs` stores long model answers the same
//! way.
//!
//! Memory holds at most one chunk of a stream. The chunks before it wait for the turn's end in an
//! unlinked file of the state directory. Output beyond [`MAX_OUTPUT_CHUNKS`], or beyond what the
//! disk takes, is dropped, and the turn's result says `truncated`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tidepool_basics::tasks;
use tidepool_fs::ChunkSink;
use tidepool_proto::api::{ExecEvent, OutputStream};
use tidepool_proto::exec_output::OutputOrder;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::turn::{
    ExecResult, ExitStatus, MAX_INLINE_OUTPUT, MAX_OUTPUT_CHUNKS, Output, RequestDigest,
};
use tidepool_proto::{ChunkName, DomainKey, MAX_CHUNK_LEN};
use tokio::sync::mpsc;

use crate::error::{Context, HostError, Result};
use crate::store::transfer::{Store, Upload};

/// Output bytes in one event of a replay.
const EVENT_BYTES: usize = 256 << 10;
/// Free space that spooled output leaves beside the part kept for the store.
const SPARE_BYTES: u64 = 128 << 20;

/// The API event that carries a piece of output, which begins at `offset` of the stream.
pub fn output_event(stream: OutputStream, offset: u64, data: &[u8]) -> ExecEvent {
    stream.build_event(Some(offset), STANDARD.encode(data))
}

/// A command that ended, before its turn is committed.
#[derive(Clone)]
pub struct CommandOutput {
    pub status: ExitStatus,
    pub request: RequestDigest,
    pub stdout: OutputSpool,
    pub stderr: OutputSpool,
    pub order: OutputOrder,
}

impl CommandOutput {
    /// Whether the journal will lack output.
    pub fn truncated(&self) -> bool {
        self.stdout.truncated || self.stderr.truncated
    }

    /// Whether init has dropped output before a host read it.
    pub fn has_gap(&self) -> bool {
        self.stdout.has_gap || self.stderr.has_gap
    }

    /// Offers the output to the upload and names its chunks, as the turn record keeps it.
    pub(crate) async fn journal(self, key: &DomainKey, upload: &Upload) -> Result<ExecResult> {
        self.into_result(key, upload.sink()).await
    }

    /// Offers the output to `sink`. Equal output gives an equal result.
    pub async fn into_result(
        self,
        key: &DomainKey,
        mut sink: impl ChunkSink + Send + 'static,
    ) -> Result<ExecResult> {
        let key = key.clone();
        tasks::spawn_blocking(move || {
            Ok(ExecResult {
                status: self.status,
                truncated: self.truncated(),
                request: Some(self.request),
                rerun: None,
                stdout: self.stdout.cut(&key, &mut sink)?,
                stderr: self.stderr.cut(&key, &mut sink)?,
            })
        })
        .await?
    }
}

/// Keeps one output stream of a running command.
#[derive(Clone)]
pub struct OutputSpool {
    /// Where the file is made.
    dir: PathBuf,
    /// Free space that is kept for the store.
    kept_bytes: u64,
    /// Holds `stored` whole chunks. Clones share it, so only a complete spool is cloned.
    file: Option<Arc<File>>,
    stored: usize,
    max_chunks: usize,
    /// The output after the stored chunks: at most one chunk.
    last: Vec<u8>,
    /// The spool drops all further output.
    full: bool,
    /// How far into the stream the last event reached.
    end: u64,
    has_gap: bool,
    truncated: bool,
}

impl OutputSpool {
    /// An empty spool with its file in `dir`, where `kept_bytes` stay free.
    pub fn new(dir: PathBuf, kept_bytes: u64) -> Self {
        Self {
            dir,
            kept_bytes,
            file: None,
            stored: 0,
            max_chunks: MAX_OUTPUT_CHUNKS,
            last: Vec::new(),
            full: false,
            end: 0,
            has_gap: false,
            truncated: false,
        }
    }

    /// How far into the stream the last event reached.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Notes that the stream goes on at `offset`. A gap before `offset` counts as lost output.
    pub fn skip_to(&mut self, offset: u64) {
        self.has_gap |= offset > self.end;
        self.truncated |= self.has_gap;
        self.end = offset;
    }

    /// Takes output that starts at `offset` of the stream.
    pub fn push(&mut self, offset: u64, mut data: &[u8]) {
        self.skip_to(offset);
        self.end += data.len() as u64;
        while !data.is_empty() && !self.full {
            let room = MAX_CHUNK_LEN - self.last.len();
            let (now, later) = data.split_at(room.min(data.len()));
            self.last.extend_from_slice(now);
            data = later;
            if self.last.len() == MAX_CHUNK_LEN {
                self.store_chunk();
            }
        }
        self.truncated |= !data.is_empty();
    }

    /// Moves a whole chunk from memory to the file. If that fails, the chunk stays in memory as the
    /// last one.
    fn store_chunk(&mut self) {
        // The `+ 1` is `last`, which is journaled from memory as the final chunk.
        if self.stored + 1 == self.max_chunks {
            self.full = true;
            return;
        }
        match tokio::task::block_in_place(|| self.write_chunk()) {
            Ok(()) => {
                self.stored += 1;
                self.last.clear();
            }
            Err(e) => {
                tracing::warn!(
                    dir = %self.dir.display(),
                    error = %e,
                    "cannot spool more output of a command, the rest is not journaled"
                );
                self.full = true;
            }
        }
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self
                .file
                .insert(Arc::new(tempfile::tempfile_in(&self.dir)?)),
        };
        let at = (self.stored * MAX_CHUNK_LEN) as u64;
        let disk = rustix::fs::fstatvfs(file)?;
        // An embedded store needs the same room again to commit the output.
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.kept_bytes + SPARE_BYTES + at {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all_at(&self.last, at)
    }

    /// Hands the stream to `sink` in chunks, or returns it inline if it is short.
    fn cut(self, key: &DomainKey, sink: &mut impl ChunkSink) -> Result<Output> {
        if self.stored == 0 && self.last.len() <= MAX_INLINE_OUTPUT {
            return Ok(Output::Inline(self.last));
        }
        let mut names = Vec::new();
        if let Some(file) = &self.file {
            let mut chunk = vec![0; MAX_CHUNK_LEN];
            for n in 0..self.stored {
                file.read_exact_at(&mut chunk, (n * MAX_CHUNK_LEN) as u64)
                    .context("reading spooled output")?;
                names.push(offer_chunk(key, sink, &chunk)?);
            }
        }
        if !self.last.is_empty() {
            names.push(offer_chunk(key, sink, &self.last)?);
        }
        Ok(Output::Stored(BlobRef {
            len: (self.stored * MAX_CHUNK_LEN + self.last.len()) as u64,
            chunks: names,
        }))
    }
}

fn offer_chunk(key: &DomainKey, sink: &mut impl ChunkSink, chunk: &[u8]) -> Result<ChunkName> {
    let name = key.name(chunk);
    let offered = sink.chunk(name, chunk, &[]);
    offered.map_err(|e| HostError::caused_by(e).context("journaling output"))?;
    Ok(name)
}

/// Offers output that is in memory to the upload.
pub(crate) async fn store_bytes(key: &DomainKey, upload: &Upload, bytes: Bytes) -> Result<Output> {
    let (key, mut sink) = (key.clone(), upload.sink());
    tasks::spawn_blocking(move || {
        let offer = |chunk| offer_chunk(&key, &mut sink, chunk);
        Ok(Output::Stored(BlobRef {
            len: bytes.len() as u64,
            chunks: bytes
                .chunks(MAX_CHUNK_LEN)
                .map(offer)
                .collect::<Result<_>>()?,
        }))
    })
    .await?
}

/// Reads journaled output into memory.
pub(crate) async fn read_journaled(store: &Store, output: Output) -> Result<Vec<u8>> {
    let names = match output {
        Output::Inline(bytes) => return Ok(bytes),
        Output::Stored(blob) => blob.chunks,
    };
    let mut bytes = Vec::new();
    for (name, body) in names.iter().zip(store.client.get(&names).await?) {
        bytes.extend(store.key.open(name, &body)?);
    }
    Ok(bytes)
}

/// Sends journaled output in the order of its first delivery. Ends early if nobody listens.
pub async fn send_journaled(
    store: &Store,
    result: &ExecResult,
    order: &OutputOrder,
    tx: &mpsc::Sender<ExecEvent>,
) -> Result<()> {
    let mut streams = [&result.stdout, &result.stderr].map(JournaledStream::open);
    for (stream, end) in order.list_parts() {
        while let Some((offset, piece)) = streams[stream as usize].read_piece(store, end).await? {
            if tx.send(output_event(stream, offset, &piece)).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Reads a journaled stream, one chunk at a time.
struct JournaledStream<'a> {
    offset: u64,
    /// The rest of the present chunk.
    unread: Bytes,
    later_chunks: &'a [ChunkName],
}

impl<'a> JournaledStream<'a> {
    fn open(output: &'a Output) -> Self {
        let (unread, later_chunks) = match output {
            Output::Inline(bytes) => (Bytes::copy_from_slice(bytes), &[][..]),
            Output::Stored(blob) => (Bytes::new(), &blob.chunks[..]),
        };
        Self {
            offset: 0,
            unread,
            later_chunks,
        }
    }

    /// Returns the next piece before the position `end`, with its offset.
    async fn read_piece(&mut self, store: &Store, end: u64) -> Result<Option<(u64, Bytes)>> {
        let wanted = end.saturating_sub(self.offset).min(EVENT_BYTES as u64) as usize;
        if wanted > 0
            && self.unread.is_empty()
            && let Some(name) = self.later_chunks.split_off_first()
        {
            for body in store.client.get(&[*name]).await? {
                self.unread = store.key.open(name, &body)?.into();
            }
        }
        let (offset, piece) = (
            self.offset,
            self.unread.split_to(wanted.min(self.unread.len())),
        );
        self.offset += piece.len() as u64;
        Ok((!piece.is_empty()).then_some((offset, piece)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tidepool_fs::SinkError;

    use super::*;

    #[derive(Default)]
    struct Chunks(HashMap<ChunkName, Vec<u8>>);

    impl ChunkSink for Chunks {
        fn chunk(
            &mut self,
            name: ChunkName,
            plain: &[u8],
            _: &[ChunkName],
        ) -> Result<(), SinkError> {
            self.0.insert(name, plain.to_vec());
            Ok(())
        }
    }

    fn spool() -> OutputSpool {
        OutputSpool::new(std::env::temp_dir(), 0)
    }

    /// Bytes that differ from chunk to chunk.
    fn noise(len: usize) -> Vec<u8> {
        (0..len as u32)
            .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
            .collect()
    }

    fn push_all(spool: &mut OutputSpool, bytes: &[u8]) {
        for piece in bytes.chunks(60_000) {
            spool.push(spool.end(), piece);
        }
    }

    /// What a replay of the spool would send.
    fn journaled(spool: OutputSpool) -> Vec<u8> {
        let mut sink = Chunks::default();
        match spool.cut(&DomainKey::new([1; 32]), &mut sink).unwrap() {
            Output::Inline(bytes) => bytes,
            Output::Stored(blob) => {
                let bytes: Vec<u8> = blob.chunks.iter().flat_map(|c| sink.0[c].clone()).collect();
                assert_eq!(blob.len, bytes.len() as u64);
                bytes
            }
        }
    }

    #[test]
    fn output_of_any_length_is_journaled_whole() {
        for len in [
            0,
            1,
            MAX_INLINE_OUTPUT + 1,
            MAX_CHUNK_LEN,
            10 * MAX_CHUNK_LEN + 7,
        ] {
            let (mut spool, bytes) = (spool(), noise(len));
            push_all(&mut spool, &bytes);
            assert!(!spool.truncated, "{len}");
            assert!(journaled(spool) == bytes, "{len}");
        }
    }

    #[test]
    fn output_over_the_limit_is_truncated() {
        let bytes = noise(2 * MAX_CHUNK_LEN + 1);
        let (fits, _) = bytes.split_at(2 * MAX_CHUNK_LEN);
        for (pushed, truncated) in [(fits, false), (&bytes, true)] {
            let mut spool = spool();
            spool.max_chunks = 2;
            push_all(&mut spool, pushed);
            assert_eq!(spool.truncated, truncated);
            assert!(journaled(spool) == fits);
        }
    }

    #[test]
    fn output_that_the_disk_does_not_take_is_truncated() {
        let mut spool = OutputSpool::new("/does/not/exist".into(), 0);
        let bytes = noise(2 * MAX_CHUNK_LEN);
        push_all(&mut spool, &bytes);
        assert!(spool.truncated);
        assert!(journaled(spool) == bytes[..MAX_CHUNK_LEN]);
    }

    #[test]
    fn lost_output_leaves_a_flag_and_no_bytes() {
        let mut spool = spool();
        spool.push(0, b"one");
        spool.skip_to(3);
        assert!(!spool.truncated);
        spool.skip_to(10);
        spool.push(10, b"two");
        assert_eq!((spool.truncated, spool.end()), (true, 13));
        assert_eq!(journaled(spool), b"onetwo");
    }
}
