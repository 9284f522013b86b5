//! Chunk bodies that this host fetched, on its disk, so that the next sandbox with the same chunks
//! needs no network. The `Fetcher` of `transfer.rs` reads and fills it.
//!
//! The oldest bodies go first when the cache is full. Nothing rests on it: a damaged or lost body
//! is fetched again, and a damaged cache begins anew.

use std::path::Path;

use bytes::Bytes;
use rocksdb::{
    BlockBasedOptions, DB, DBCompactionStyle, DBCompressionType, FifoCompactOptions, Options,
    WriteBatch, WriteOptions,
};
use tidepool_proto::ChunkName;

use crate::error::{HostError, Result};

/// RocksDB buffers this many bytes of bodies in memory before it writes them to disk.
const BUFFER_BYTES: usize = 16 << 20;
/// Bits of the Bloom filters for each name. A lookup asks every file, and there may be thousands.
const FILTER_BITS: f64 = 20.0;
const BUFFER_FILTER_SHARE: f64 = 0.002;

/// A cache of chunk bodies.
pub struct ChunkCache(DB);

impl ChunkCache {
    /// Opens the cache in `dir`, which may take `max_bytes` and a little more.
    pub fn open(dir: &Path, max_bytes: u64) -> Result<Self> {
        let mut oldest_first = FifoCompactOptions::default();
        oldest_first.set_max_table_files_size(max_bytes);
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compaction_style(DBCompactionStyle::Fifo);
        options.set_fifo_compaction_options(&oldest_first);
        // Bodies are compressed already.
        options.set_compression_type(DBCompressionType::None);
        options.set_write_buffer_size(BUFFER_BYTES);
        options.set_memtable_prefix_bloom_ratio(BUFFER_FILTER_SHARE);
        options.set_memtable_whole_key_filtering(true);
        options.set_keep_log_file_num(1);
        let mut tables = BlockBasedOptions::default();
        tables.set_bloom_filter(FILTER_BITS, false);
        options.set_block_based_table_factory(&tables);
        let db = DB::open(&options, dir).or_else(|e| {
            tracing::warn!(error = %e, "the chunk cache is damaged and begins anew");
            DB::destroy(&options, dir)?;
            DB::open(&options, dir)
        });
        let db = db.map_err(|e| HostError::failed(format!("opening the chunk cache: {e}")))?;
        Ok(Self(db))
    }

    /// Returns the body of a chunk, which may be damaged.
    pub fn get(&self, name: &ChunkName) -> Option<Vec<u8>> {
        self.0.get(name.0).ok().flatten()
    }

    pub fn put<'a>(&self, bodies: impl Iterator<Item = (&'a ChunkName, &'a Bytes)>) {
        let mut batch = WriteBatch::default();
        for (name, body) in bodies {
            batch.put(name.0, body);
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        if let Err(e) = self.0.write_opt(batch, &options) {
            tracing::debug!(error = %e, "cannot cache chunks");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn miss_reads_no_body() {
        use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
        let dir = tempfile::tempdir().unwrap();
        let cache = ChunkCache::open(dir.path(), 1 << 30).unwrap();
        let body = Bytes::from(vec![7; 20_000]);
        let [first, between, last] = [1, 2, 3].map(|n| ChunkName([n; 32]));
        cache.put([(&first, &body), (&last, &body)].into_iter());
        cache.0.flush().unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counts = PerfContext::default();
        counts.reset();
        assert_eq!(cache.get(&between), None);
        assert_eq!(counts.metric(PerfMetric::BlockReadCount), 0);
        assert!(cache.get(&last).is_some());
        assert_eq!(counts.metric(PerfMetric::BlockReadCount), 1);
    }

    #[test]
    fn cache_keeps_its_newest_bodies_and_its_size() {
        let dir = tempfile::tempdir().unwrap();
        let max = 4 * BUFFER_BYTES as u64;
        let cache = ChunkCache::open(dir.path(), max).unwrap();
        let name = |n: u32| ChunkName(*blake3::hash(&n.to_le_bytes()).as_bytes());
        let body = Bytes::from(vec![7; 1 << 20]);
        for n in 0..256 {
            cache.put([(&name(n), &body)].into_iter());
        }
        assert_eq!(cache.get(&name(255)).as_deref(), Some(&body[..]));
        cache.0.flush().unwrap();
        cache.0.compact_range(None::<&[u8]>, None::<&[u8]>);
        assert_eq!(cache.get(&name(0)), None);
        drop(cache);
        let files = std::fs::read_dir(dir.path()).unwrap();
        let bytes: u64 = files.map(|f| f.unwrap().metadata().unwrap().len()).sum();
        assert!(bytes < 2 * max, "{bytes}");

        std::fs::write(dir.path().join("CURRENT"), "damaged").unwrap();
        let cache = ChunkCache::open(dir.path(), max).unwrap();
        assert_eq!(cache.get(&name(255)), None);
    }
}
