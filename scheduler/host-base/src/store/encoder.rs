//! Encodes the chunks of one upload into buffers that it uses again. `batch_sender.rs` calls it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_proto::body::{PlainChunk, looks_compressible};
use tidepool_proto::{ChunkName, DomainKey};

/// After so many chunks in a row that zstd has not shrunk, a sample decides about the next chunk.
const FAILURES_TO_SAMPLE: u32 = 4;
/// A sample misses repetitions at a distance, so one of so many chunks is tried whole anyway.
const WHOLE_TRY_EVERY: u32 = 32;
/// The sample of a smaller chunk tells nothing.
const LEAST_SAMPLED_BYTES: usize = 16 << 10;
/// More than the bytes that a body without links has beside its payload.
const BODY_OVERHEAD: usize = 64;

/// The empty buffers of an upload. Fresh memory costs a page fault for each 4 KiB.
#[derive(Default)]
pub(super) struct SpareBuffers(Mutex<Vec<Vec<u8>>>);

impl SpareBuffers {
    pub(super) fn take(&self, bytes: usize) -> Vec<u8> {
        let mut buffer = self.0.lock().pop().unwrap_or_default();
        buffer.reserve_exact(bytes);
        buffer
    }

    pub(super) fn give_back(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        self.0.lock().push(buffer);
    }
}

/// A buffer that goes back to its upload when the last body in it is dropped.
struct LentBuffer(Vec<u8>, Weak<SpareBuffers>);

impl AsRef<[u8]> for LentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for LentBuffer {
    fn drop(&mut self) {
        if let Some(spares) = self.1.upgrade() {
            spares.give_back(std::mem::take(&mut self.0));
        }
    }
}

pub(super) struct Encoder {
    key: DomainKey,
    pub(super) spares: Arc<SpareBuffers>,
    /// The latest large chunks in a row that stayed uncompressed.
    failures: AtomicU32,
}

impl Encoder {
    pub(super) fn new(key: DomainKey) -> Self {
        Self {
            key,
            spares: Arc::default(),
            failures: AtomicU32::new(0),
        }
    }

    /// Returns the sealed bodies of chunks. They share one buffer.
    pub(super) fn encode_all(&self, chunks: &[PlainChunk<'_>]) -> Vec<(ChunkName, Bytes)> {
        let sizes = chunks.iter().map(|chunk| chunk.plain.len() + BODY_OVERHEAD);
        let mut buffer = self.spares.take(sizes.sum());
        let mut places = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let start = buffer.len();
            self.encode_one(&mut buffer, *chunk);
            places.push((*chunk.name, start..buffer.len()));
        }
        let is_sparse = buffer.len() < buffer.capacity() / 2;
        let lent = LentBuffer(buffer, Arc::downgrade(&self.spares));
        // The queue for a slow replica counts its bodies, and must not hold far larger buffers.
        let all = match is_sparse {
            true => Bytes::copy_from_slice(lent.as_ref()),
            false => Bytes::from_owner(lent),
        };
        Vec::from_iter(places.into_iter().map(|(name, at)| (name, all.slice(at))))
    }

    fn encode_one(&self, out: &mut Vec<u8>, chunk: PlainChunk<'_>) {
        let is_large = chunk.plain.len() >= LEAST_SAMPLED_BYTES && chunk.links.is_empty();
        let failures = self.failures.load(Ordering::Relaxed);
        let tries_zstd = !is_large
            || failures < FAILURES_TO_SAMPLE
            || failures.is_multiple_of(WHOLE_TRY_EVERY)
            || looks_compressible(chunk.plain);
        let has_shrunk = (self.key).encode_into(out, chunk, Some(rand::random()), tries_zstd);
        if is_large && has_shrunk {
            self.failures.store(0, Ordering::Relaxed);
        } else if is_large {
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: usize = 64 << 10;

    /// Encodes plaintexts in one batch, checks that their bodies open, and returns the sizes.
    fn measure_bodies(plains: &[Vec<u8>]) -> Vec<usize> {
        let encoder = Encoder::new(DomainKey::new([7; 32]));
        let names = Vec::from_iter(plains.iter().map(|plain| encoder.key.name(plain)));
        let links = &[];
        let chunks =
            (names.iter().zip(plains)).map(|(name, plain)| PlainChunk { name, plain, links });
        let bodies = encoder.encode_all(&Vec::from_iter(chunks));
        for ((name, body), plain) in bodies.iter().zip(plains) {
            assert_eq!(encoder.key.open(name, body).unwrap(), *plain);
        }
        let sizes = Vec::from_iter(bodies.iter().map(|(_, body)| body.len()));
        drop(bodies);
        assert_eq!(encoder.spares.0.lock().len(), 1);
        sizes
    }

    fn draw_bytes(len: usize) -> Vec<u8> {
        Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(len))
    }

    #[test]
    fn first_text_after_random_chunks_is_compressed() {
        let mut plains = vec![draw_bytes(LEN); 10];
        plains.push(b"some words ".repeat(LEN / 11));
        let sizes = measure_bodies(&plains);
        assert!(sizes[9] > LEN && sizes[10] < LEN / 10, "{sizes:?}");
    }

    #[test]
    fn repetitions_that_a_sample_misses_are_found_by_a_whole_try() {
        let mut plains = vec![draw_bytes(LEN); 10];
        plains.resize(40, draw_bytes(7000).repeat(9));
        let sizes = measure_bodies(&plains);
        assert!(sizes[31] > 60_000, "{sizes:?}");
        assert!(sizes[32..36].iter().all(|size| *size < 20_000), "{sizes:?}");
    }
}
