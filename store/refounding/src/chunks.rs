//! [`Chunks`]: the chunks that records need, and the survivors that have their bodies.
//!
//! Rows of chunks play no part. A body can be damaged in spite of its row, and whole without one.

use std::collections::BTreeMap;

use tidepool_proto::{ChunkName, body};
use tidepool_store_state_machine::ReadError;
use tidepool_store_state_machine::bugs::{Bug, is_armed};

use crate::survivor::Survivor;

/// A body that a survivor has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundBody {
    /// The position of the first survivor that has it.
    pub(crate) survivor: u16,
    pub(crate) len: u32,
    pub(crate) linked: bool,
}

struct Chunk {
    body: Option<FoundBody>,
    /// Its body and those of all chunks below it were found.
    is_whole: bool,
}

/// A chunk whose links are being checked, with those that are left.
type OpenChunk = (ChunkName, Vec<ChunkName>);

pub(crate) struct Chunks<'a> {
    survivors: &'a [&'a dyn Survivor],
    known: BTreeMap<ChunkName, Chunk>,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(survivors: &'a [&'a dyn Survivor]) -> Self {
        let known = BTreeMap::new();
        Self { survivors, known }
    }

    /// Whether the survivors have these chunks and all that they link to. Reads each body once.
    pub(crate) fn are_whole(
        &mut self,
        roots: impl IntoIterator<Item = ChunkName>,
    ) -> Result<bool, ReadError> {
        for root in roots {
            if !self.known.contains_key(&root) {
                self.explore(root)?;
            }
            if !self.known[&root].is_whole && !is_armed(Bug::RefoundWithHoles) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Walks depth first without recursion: a sandbox decides how deep its directories are.
    fn explore(&mut self, root: ChunkName) -> Result<(), ReadError> {
        let mut path = vec![self.open(root)?];
        while let Some((name, links)) = path.last_mut() {
            let Some(link) = links.last().copied() else {
                path.pop();
                continue;
            };
            let Some(is_whole) = self.known.get(&link).map(|chunk| chunk.is_whole) else {
                path.push(self.open(link)?);
                continue;
            };
            links.pop();
            if let Some(chunk) = self.known.get_mut(name) {
                chunk.is_whole &= is_whole;
            }
        }
        Ok(())
    }

    fn open(&mut self, name: ChunkName) -> Result<OpenChunk, ReadError> {
        let (mut body, mut links) = (None, Vec::new());
        for (position, survivor) in (0..).zip(self.survivors) {
            if let Some(bytes) = survivor.read_body(&name)?
                && let Ok(found) = body::links(&bytes)
            {
                body = Some(FoundBody {
                    survivor: position,
                    len: bytes.len() as u32,
                    linked: body::is_linked(&bytes),
                });
                links = found;
                break;
            }
        }
        let is_whole = body.is_some();
        self.known.insert(name, Chunk { body, is_whole });
        Ok((name, links))
    }

    /// Lists the chunks that the new cluster has: the whole ones.
    pub(crate) fn list_whole(&self) -> impl Iterator<Item = (&ChunkName, FoundBody)> {
        let whole = self.known.iter().filter(|(_, chunk)| chunk.is_whole);
        whole.filter_map(|(name, chunk)| Some((name, chunk.body?)))
    }
}
