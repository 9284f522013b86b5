//! Finds chunks in the served images of this host, so that no image fetches them again.
//! `served.rs` notes each chunk that it writes.
//!
//! The index is only a hint: bytes count as a chunk if they have its name.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tidepool_fs::ext4::ChunkPlace;
use tidepool_fs::{ChunkSource, SourceError};
use tidepool_proto::{ChunkName, DomainKey};

/// The first bytes of a name, which is a keyed hash already.
type ShortName = u64;

#[derive(Clone, Copy)]
struct Place {
    image: u32,
    len: u32,
    at: u64,
}

#[derive(Default)]
struct Index {
    /// The file of each image by its number. A forgotten image leaves `None`, for the next image.
    images: Vec<Option<PathBuf>>,
    places: HashMap<ShortName, Place>,
}

pub(super) struct HeldChunks {
    key: DomainKey,
    index: Mutex<Index>,
}

fn shorten_name(name: &ChunkName) -> ShortName {
    u64::from_le_bytes(name.0.as_chunks().0[0])
}

impl Index {
    fn find_image(&self, file: Option<&Path>) -> Option<usize> {
        self.images.iter().position(|own| own.as_deref() == file)
    }
}

impl HeldChunks {
    pub(super) fn new(key: DomainKey) -> Self {
        let index = Mutex::default();
        Self { key, index }
    }

    /// The newest place of a chunk counts, since older images are evicted first.
    pub(super) fn note_chunks(&self, file: &Path, chunks: &[ChunkPlace]) {
        let mut index = self.index.lock();
        let known = (index.find_image(Some(file))).or_else(|| index.find_image(None));
        let number = known.unwrap_or(index.images.len());
        let count = index.images.len().max(number + 1);
        index.images.resize(count, None);
        index.images[number] = Some(file.to_owned());
        for &ChunkPlace { name, at, len } in chunks {
            let image = number as u32;
            (index.places).insert(shorten_name(&name), Place { image, len, at });
        }
    }

    /// Forgets an image, given the chunks that have arrived there.
    pub(super) fn forget_image(&self, file: &Path, chunks: &[ChunkPlace]) {
        let mut index = self.index.lock();
        let Some(number) = index.find_image(Some(file)) else {
            return;
        };
        index.images[number] = None;
        for name in chunks.iter().map(|chunk| shorten_name(&chunk.name)) {
            if (index.places.get(&name)).is_some_and(|place| place.image == number as u32) {
                index.places.remove(&name);
            }
        }
    }

    fn read_chunk(&self, name: &ChunkName, open: &mut HashMap<PathBuf, File>) -> Option<Vec<u8>> {
        let (place, path) = {
            let index = self.index.lock();
            let place = *index.places.get(&shorten_name(name))?;
            (place, index.images[place.image as usize].clone()?)
        };
        if !open.contains_key(&path) {
            open.insert(path.clone(), File::open(&path).ok()?);
        }
        let mut bytes = vec![0; place.len as usize];
        open[&path].read_exact_at(&mut bytes, place.at).ok()?;
        (self.key.name(&bytes) == *name).then_some(bytes)
    }
}

/// Takes chunks from the images of this host, and the others from `store`.
pub(super) struct HeldFirst<'a, S> {
    pub(super) held: &'a HeldChunks,
    pub(super) store: S,
}

impl<S: ChunkSource> ChunkSource for HeldFirst<'_, S> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let mut open = HashMap::new();
        let found = Vec::from_iter(names.iter().map(|n| self.held.read_chunk(n, &mut open)));
        let missing = names.iter().zip(&found).filter(|(_, own)| own.is_none());
        let missing = Vec::from_iter(missing.map(|(name, _)| *name));
        let mut fetched = self.store.get(&missing)?.into_iter();
        let fill = |own: Option<Vec<u8>>| own.or_else(|| fetched.next());
        Ok(found.into_iter().filter_map(fill).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct EmptyStore;

    impl ChunkSource for EmptyStore {
        fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
            let missing = names
                .first()
                .map(|name| SourceError::Missing { name: *name });
            missing.map_or(Ok(Vec::new()), Err)
        }
    }

    #[test]
    fn chunk_is_taken_from_an_image_only_while_its_bytes_have_its_name() {
        let (key, image) = (
            DomainKey::new([1; 32]),
            tempfile::NamedTempFile::new().unwrap(),
        );
        let (name, at, len) = (key.name(b"chunk"), 2, 5);
        let (held, places) = (HeldChunks::new(key), [ChunkPlace { name, at, len }]);
        let get = |text: &str| {
            std::fs::write(&image, text).unwrap();
            let (held, store) = (&held, EmptyStore);
            HeldFirst { held, store }.get(&[name]).ok()
        };
        held.note_chunks(image.path(), &places);
        assert_eq!(get("..chunk.."), Some(vec![b"chunk".to_vec()]));
        assert_eq!(get("..chuck.."), None);
        held.forget_image(image.path(), &places);
        assert_eq!(get("..chunk.."), None);
        assert!(held.index.lock().places.is_empty());
    }
}
