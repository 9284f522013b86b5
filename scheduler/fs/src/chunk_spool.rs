//! Caches fetched chunks in a file, so that later reads need not wait for the store.
//!
//! The host daemon's merge reads its chunks through a [`ChunkSpool`].

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use tidepool_proto::ChunkName;

use crate::chunks::{ChunkSource, SourceError, wrong_count};

/// A chunk source that caches the chunks of another source.
pub struct ChunkSpool<S> {
    source: S,
    file: File,
    places: HashMap<ChunkName, Place>,
    len: u64,
}

/// The place of a chunk in the file.
#[derive(Debug, Clone, Copy)]
struct Place {
    at: u64,
    len: usize,
}

impl<S: ChunkSource> ChunkSpool<S> {
    /// Keeps the chunks of `source` in `file`, which must be empty and used by nobody else.
    pub fn new(source: S, file: File) -> Self {
        Self {
            source,
            file,
            places: HashMap::new(),
            len: 0,
        }
    }

    pub(crate) fn has(&self, name: &ChunkName) -> bool {
        self.places.contains_key(name)
    }

    pub(crate) fn keep(&mut self, name: ChunkName, plain: &[u8]) -> io::Result<()> {
        self.file.write_all_at(plain, self.len)?;
        let (at, len) = (self.len, plain.len());
        self.places.insert(name, Place { at, len });
        self.len += len as u64;
        Ok(())
    }

    fn read(&self, place: Place) -> io::Result<Vec<u8>> {
        let mut plain = vec![0; place.len];
        self.file.read_exact_at(&mut plain, place.at)?;
        Ok(plain)
    }
}

impl<S: ChunkSource> ChunkSource for ChunkSpool<S> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let is_new = |name: &&ChunkName| !self.places.contains_key(name);
        let missing: Vec<ChunkName> = names.iter().filter(is_new).copied().collect();
        if let Some(first) = missing.first() {
            let fetched = self.source.get(&missing)?;
            if fetched.len() != missing.len() {
                return Err(wrong_count(*first));
            }
            for (name, plain) in missing.into_iter().zip(fetched) {
                self.keep(name, &plain).map_err(|e| spool_error(name, e))?;
            }
        }
        let read = |name: &ChunkName| {
            let plain = self.read(self.places[name]);
            plain.map_err(|e| spool_error(*name, e))
        };
        names.iter().map(read).collect()
    }
}

fn spool_error(name: ChunkName, e: io::Error) -> SourceError {
    SourceError::Failed {
        name,
        reason: format!("the file of fetched chunks: {e}"),
        source: Some(Box::new(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the requested chunks.
    struct Counting(usize);

    impl ChunkSource for Counting {
        fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
            self.0 += names.len();
            Ok(names.iter().map(|name| vec![name.0[0]; 3]).collect())
        }
    }

    #[test]
    fn chunk_is_fetched_once() {
        let file = tempfile::tempfile().expect("a file");
        let mut spool = ChunkSpool::new(Counting(0), file);
        let [a, b] = [1, 2].map(|n| ChunkName([n; 32]));
        assert_eq!(spool.get(&[b]).unwrap(), [[2; 3]]);
        assert_eq!(spool.get(&[a, b]).unwrap(), [[1; 3], [2; 3]]);
        assert_eq!(spool.get(&[b, a]).unwrap(), [[2; 3], [1; 3]]);
        assert_eq!(spool.source.0, 2);
    }
}
