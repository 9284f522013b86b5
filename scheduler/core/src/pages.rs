//! The page packer: stores memory images as references to 4 KiB pages in packs. `scheduler/fs`
//! calls it for the images of a process dump.
//!
//! The [`PagePacker`] looks up each page in the [`PageIndex`] of pages that are in some pack
//! already. It puts new pages into new packs, which are chunks of up to 1 MiB, and turns zero pages
//! into holes.
//!
//! The index is a cache: a page that it forgets is packed again. Why pages are not chunked by
//! content, and how the index stays correct: `docs/design/51-memory-pages.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use tidepool_proto::recipe::{MAX_SEGMENTS, Recipe, Segment};
use tidepool_proto::{ChunkName, DomainKey, MAX_CHUNK_LEN};

use crate::chunking::{ChunkingError, Emit, is_zero};

/// The size of a page, in bytes.
pub const PAGE: usize = 4096;
/// The most pages in one pack.
pub const PACK_PAGES: usize = MAX_CHUNK_LEN / PAGE;
/// A small sandbox may start the same programs again, so its index keeps 32 MiB of pages.
const MIN_FITTED_PAGES: usize = 8 << 10;

/// Takes the first bytes of a page's name as its hash: names are keyed hashes already.
#[derive(Default, Clone, Copy, Debug)]
struct NameHasher(u64);

impl Hasher for NameHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        if let Some(first) = bytes.first_chunk() {
            self.0 ^= u64::from_le_bytes(*first);
        }
    }

    /// Ignores the length that an array hashes before its bytes.
    fn write_usize(&mut self, _: usize) {}
}

type NameMap<V> = HashMap<[u8; 32], V, BuildHasherDefault<NameHasher>>;

/// The position of a known page. Packs are numbered to save memory.
#[derive(Debug, Clone, Copy)]
struct PageLocation {
    pack: u64,
    offset: u32,
}

/// The names of a pack and of its pages, in order.
#[derive(Debug)]
pub struct PackContents {
    name: ChunkName,
    pages: Vec<ChunkName>,
}

impl PackContents {
    /// Names the pages of a chunk, so that it can serve as a pack. Returns `None` if its length is
    /// not a whole number of pages.
    pub fn of_chunk(key: &DomainKey, name: ChunkName, plain: &[u8]) -> Option<Self> {
        plain.len().is_multiple_of(PAGE).then(|| Self {
            name,
            pages: plain.chunks(PAGE).map(|page| key.name(page)).collect(),
        })
    }

    pub fn count_pages(&self) -> usize {
        self.pages.len()
    }
}

/// The packs that hold known pages, for the memory images of one sandbox.
///
/// Its size is bounded: the pages that were not used for longest are dropped.
#[derive(Debug)]
pub struct PageIndex {
    /// Two generations. A page that is found moves to `young`. When that is full it replaces `old`.
    young: NameMap<PageLocation>,
    old: NameMap<PageLocation>,
    packs: BTreeMap<u64, ChunkName>,
    next_pack: u64,
    max_young: usize,
}

impl Default for PageIndex {
    /// An index of a million pages (4 GiB of distinct memory), which takes about 100 MB.
    fn default() -> Self {
        Self::new(1 << 20)
    }
}

impl PageIndex {
    pub fn new(max_pages: usize) -> Self {
        Self {
            young: NameMap::default(),
            old: NameMap::default(),
            packs: BTreeMap::new(),
            next_pack: 0,
            max_young: (max_pages / 2).max(1),
        }
    }

    /// Changes the bound so that the index keeps all pages of dumps of this size.
    pub fn fit_dumps_of(&mut self, pages: usize) {
        self.max_young = (pages + pages / 4).max(MIN_FITTED_PAGES);
    }

    pub fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn list_packs(&self) -> BTreeSet<ChunkName> {
        self.packs.values().copied().collect()
    }

    /// Learns a pack from the store, so that later dumps refer to its pages.
    pub fn insert_pack(&mut self, contents: &PackContents) {
        let pack = self.next_pack;
        self.next_pack += 1;
        self.packs.insert(pack, contents.name);
        for (page, offset) in contents.pages.iter().zip((0..).step_by(PAGE)) {
            self.insert_page(page.0, PageLocation { pack, offset });
        }
    }

    /// Forgets packs that the store lacks, so that their pages are packed again. Returns how many
    /// of them were known.
    pub fn forget_packs(&mut self, missing: &[ChunkName]) -> usize {
        let missing: BTreeSet<&ChunkName> = missing.iter().collect();
        let before = self.packs.len();
        self.packs.retain(|_, name| !missing.contains(name));
        let packs = &self.packs;
        if packs.len() != before {
            self.young.retain(|_, at| packs.contains_key(&at.pack));
            self.old.retain(|_, at| packs.contains_key(&at.pack));
        }
        before - self.packs.len()
    }

    /// Finds the pack of a page and the offset in it.
    fn find_page(&mut self, page: &[u8; 32]) -> Option<(ChunkName, u32)> {
        let at = match self.young.get(page) {
            Some(at) => *at,
            None => {
                let at = self.old.remove(page)?;
                self.insert_page(*page, at);
                at
            }
        };
        let pack = self.packs.get(&at.pack)?;
        Some((*pack, at.offset))
    }

    fn insert_page(&mut self, page: [u8; 32], at: PageLocation) {
        if self.young.len() >= self.max_young && !self.young.contains_key(&page) {
            self.old = std::mem::take(&mut self.young);
            let mut used: BTreeSet<u64> = self.old.values().map(|p| p.pack).collect();
            used.insert(at.pack);
            self.packs.retain(|id, _| used.contains(id));
        }
        self.young.insert(page, at);
    }
}

/// A segment of a memory image. The name of a new pack is not known before the pack is full.
#[derive(Debug, Clone, Copy)]
enum Piece {
    Known(Segment),
    /// A slice of a pack that this packer makes, by its number.
    New {
        pack: usize,
        offset: u32,
        len: u32,
    },
}

/// The position of a page in a pack that this packer makes, by the pack's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NewPage {
    pack: usize,
    offset: u32,
}

/// Packs the memory images of one dump.
///
/// Feed one image after another. The recipes come at the end, when every pack has its name.
pub struct PagePacker<'a> {
    key: &'a DomainKey,
    index: &'a mut PageIndex,
    images: Vec<Vec<Piece>>,
    /// The beginning of an incomplete page.
    partial: Vec<u8>,
    /// The pack that is being filled.
    open: Vec<u8>,
    /// The names of full packs.
    packs: Vec<ChunkName>,
    /// Pages that this packer has put into packs.
    new_pages: NameMap<NewPage>,
    stats: PackStats,
}

/// Totals of a packed dump.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PackStats {
    /// Bytes of all images.
    pub bytes: u64,
    /// Bytes put into new packs.
    pub new_bytes: u64,
    /// New packs.
    pub packs: u64,
    /// Bytes of zero pages.
    pub zero_bytes: u64,
}

impl<'a> PagePacker<'a> {
    pub fn new(key: &'a DomainKey, index: &'a mut PageIndex) -> Self {
        Self {
            key,
            index,
            images: Vec::new(),
            partial: Vec::new(),
            open: Vec::new(),
            packs: Vec::new(),
            new_pages: NameMap::default(),
            stats: PackStats::default(),
        }
    }

    /// Begins the next image and returns its position in the recipes of [`Self::finish`].
    pub fn begin_image<E>(&mut self, emit: &mut Emit<'_, E>) -> Result<usize, ChunkingError<E>> {
        self.end_image(emit)?;
        self.images.push(Vec::new());
        Ok(self.images.len() - 1)
    }

    /// Feeds the next bytes of the current image.
    pub fn push<E>(
        &mut self,
        mut data: &[u8],
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        if self.images.is_empty() {
            self.images.push(Vec::new());
        }
        self.stats.bytes += data.len() as u64;
        if !self.partial.is_empty() {
            let take = data.len().min(PAGE - self.partial.len());
            self.partial.extend_from_slice(&data[..take]);
            data = &data[take..];
            if self.partial.len() < PAGE {
                return Ok(());
            }
            let page = std::mem::take(&mut self.partial);
            self.pack_page(&page, emit)?;
            self.partial = page;
            self.partial.clear();
        }
        let (pages, rest) = data.as_chunks::<PAGE>();
        self.partial.extend_from_slice(rest);
        for page in pages {
            self.pack_page(page, emit)?;
        }
        Ok(())
    }

    /// Feeds `len` zeros that the file system reports as a hole.
    pub fn push_hole<E>(
        &mut self,
        mut len: u64,
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        while len > 0 {
            if self.partial.is_empty() && len >= PAGE as u64 && !self.images.is_empty() {
                let whole = len - len % PAGE as u64;
                self.stats.bytes += whole;
                self.stats.zero_bytes += whole;
                self.push_piece(Piece::Known(Segment::Hole { len: whole }))?;
                len -= whole;
            } else {
                let n = len.min((PAGE - self.partial.len()) as u64) as usize;
                self.push(&[0; PAGE][..n], emit)?;
                len -= n as u64;
            }
        }
        Ok(())
    }

    /// Emits the last pack, adds the new pages to the index, and returns one recipe for each image.
    pub fn finish<E>(
        mut self,
        emit: &mut Emit<'_, E>,
    ) -> Result<(Vec<Recipe>, PackStats), ChunkingError<E>> {
        self.end_image(emit)?;
        self.emit_pack(emit)?;
        let recipes = self.images.iter().map(|p| self.build_recipe(p)).collect();
        let stats = self.stats;
        self.add_new_pages_to_index();
        Ok((recipes, stats))
    }

    fn build_recipe(&self, pieces: &[Piece]) -> Recipe {
        let mut recipe = Recipe::default();
        for piece in pieces {
            recipe.push(match *piece {
                Piece::Known(segment) => segment,
                Piece::New { pack, offset, len } => Segment::Data {
                    chunk: self.packs[pack],
                    offset,
                    len,
                },
            });
        }
        recipe
    }

    fn add_new_pages_to_index(self) {
        let first = self.index.next_pack;
        self.index.next_pack += self.packs.len() as u64;
        // Sorted, so that the pages dropped first do not depend on the order of the map.
        let mut new_pages: Vec<_> = self.new_pages.into_iter().collect();
        new_pages.sort_unstable_by_key(|(_, at)| *at);
        for (page, NewPage { pack: nth, offset }) in new_pages {
            let pack = first + nth as u64;
            // Inserted with its first page, not before: making room drops packs without pages.
            self.index.packs.insert(pack, self.packs[nth]);
            self.index.insert_page(page, PageLocation { pack, offset });
        }
    }

    fn end_image<E>(&mut self, emit: &mut Emit<'_, E>) -> Result<(), ChunkingError<E>> {
        let last = std::mem::take(&mut self.partial);
        match last.is_empty() {
            true => Ok(()),
            false => self.pack_page(&last, emit),
        }
    }

    /// Adds a page to the current image, and to the open pack if it is new.
    fn pack_page<E>(
        &mut self,
        page: &[u8],
        emit: &mut Emit<'_, E>,
    ) -> Result<(), ChunkingError<E>> {
        let len = page.len() as u32;
        if is_zero(page) {
            self.stats.zero_bytes += u64::from(len);
            return self.push_piece(Piece::Known(Segment::Hole {
                len: u64::from(len),
            }));
        }
        let name = self.key.name(page).0;
        if let Some(&NewPage { pack, offset }) = self.new_pages.get(&name) {
            return self.push_piece(Piece::New { pack, offset, len });
        }
        if let Some((chunk, offset)) = self.index.find_page(&name) {
            return self.push_piece(Piece::Known(Segment::Data { chunk, offset, len }));
        }
        if self.open.len() + page.len() > PACK_PAGES * PAGE {
            self.emit_pack(emit)?;
        }
        let (pack, offset) = (self.packs.len(), self.open.len() as u32);
        self.open.extend_from_slice(page);
        self.new_pages.insert(name, NewPage { pack, offset });
        self.stats.new_bytes += u64::from(len);
        self.push_piece(Piece::New { pack, offset, len })
    }

    /// Appends a piece to the current image, or extends the last piece if the two are contiguous.
    fn push_piece<E>(&mut self, next: Piece) -> Result<(), ChunkingError<E>> {
        let Some(pieces) = self.images.last_mut() else {
            return Ok(());
        };
        match (pieces.last_mut(), next) {
            (
                Some(Piece::New { pack, offset, len }),
                Piece::New {
                    pack: p,
                    offset: o,
                    len: l,
                },
            ) if *pack == p && *offset + *len == o => *len += l,
            (Some(Piece::Known(Segment::Hole { len })), Piece::Known(Segment::Hole { len: l })) => {
                *len += l;
            }
            (
                Some(Piece::Known(Segment::Data { chunk, offset, len })),
                Piece::Known(Segment::Data {
                    chunk: c,
                    offset: o,
                    len: l,
                }),
            ) if *chunk == c && *offset + *len == o => *len += l,
            _ => pieces.push(next),
        }
        match pieces.len() {
            n if n > MAX_SEGMENTS => Err(ChunkingError::TooManySegments(n)),
            _ => Ok(()),
        }
    }

    fn emit_pack<E>(&mut self, emit: &mut Emit<'_, E>) -> Result<(), ChunkingError<E>> {
        if self.open.is_empty() {
            return Ok(());
        }
        let name = self.key.name(&self.open);
        emit(name, &self.open, &[]).map_err(ChunkingError::Sink)?;
        self.packs.push(name);
        self.open.clear();
        self.stats.packs += 1;
        Ok(())
    }
}
