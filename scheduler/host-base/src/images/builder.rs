//! Makes the directory of an image from its tree. `local.rs` calls this on a blocking thread.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use tidepool_fs::erofs::{
    ImageTree, measure_contents, measure_metadata, write_base, write_metadata, write_whole,
};
use tidepool_fs::ext4::PIECE_BYTES;
use tidepool_fs::restore::{RestoreOptions, restore_tree};
use tidepool_fs::{ChunkSource, SourceError, TreeKind};
use tidepool_proto::{ChunkName, TreeId};

use crate::error::{Context, Result};
use crate::images::dirs::{ImageDir, ImageDirs, ImageForm, Mark};
use crate::images::room::{ImageRoom, Space};
use crate::images::space::ImageSpace;
use crate::store::history::restore_error;
use crate::store::transfer::Store;

/// An image's directory has at most so many entries beside its contents.
const OWN_INODES: u64 = 16;
const BLOCK: u64 = 4096;
/// The names of one content, or its place in the map of a base, take about so many bytes.
const BYTES_PER_CONTENT: u64 = 128;
/// The map of a base takes about this part of its contents.
const MAP_PART: u64 = 512;

pub(super) struct LoadedImage {
    pub(super) tree: ImageTree,
    /// The bytes that each content takes on a disk.
    pub(super) sizes: Vec<u64>,
}

impl LoadedImage {
    /// Returns the space of contents that are files of their own, given their positions.
    pub(super) fn measure(&self, positions: impl IntoIterator<Item = usize>) -> Space {
        let sizes = positions.into_iter().map(|at| Space {
            bytes: self.sizes[at] + BYTES_PER_CONTENT,
            inodes: 1,
        });
        sizes.fold(Space::default(), Space::plus)
    }

    /// Returns the space of the contents that this host lacks.
    pub(super) fn measure_absent(&self, dirs: &ImageDirs) -> Space {
        let contents = self.tree.contents().iter().enumerate();
        let absent = contents.filter(|(_, content)| !dirs.has_content(&content.name));
        self.measure(absent.map(|(at, _)| at))
    }
}

/// The space of a new image.
struct Footprint {
    /// The part that is written before the image is placed.
    first: Space,
    /// The contents that arrive afterwards.
    later: Space,
}

/// Shrinks the promise of an image as its chunks arrive. Written bytes would otherwise count twice,
/// and take the room of sandboxes.
struct CountingSource<'a, S> {
    store: S,
    space: &'a ImageSpace,
}

impl<S: ChunkSource> ChunkSource for CountingSource<'_, S> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let chunks = self.store.get(names)?;
        let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        self.space.note_written(Space::of_bytes(bytes));
        Ok(chunks)
    }
}

#[derive(Clone)]
pub(super) struct ImageBuilder {
    pub(super) store: Store,
    pub(super) dirs: ImageDirs,
    pub(super) form: ImageForm,
    /// Contents are fetched only when a program reads them.
    pub(super) is_on_demand: bool,
}

impl ImageBuilder {
    pub(super) fn load(&self, tree: TreeId) -> Result<LoadedImage> {
        let mut source = self.store.fetcher();
        let tree = ImageTree::load(tree, &mut source).map_err(|e| restore_error(&e))?;
        let sizes = match self.form {
            // The pieces of its base tell the size of each read.
            ImageForm::Served if self.is_on_demand => Vec::new(),
            _ => measure_contents(&tree, &mut source).map_err(|e| restore_error(&e))?,
        };
        Ok(LoadedImage { tree, sizes })
    }

    /// Gets a promise for an image and makes it, with the files of its `import` if there is one.
    ///
    /// # Errors
    /// The reason is `NoRoom` if the image gets no promise.
    pub(super) fn build(
        &self,
        loaded: &LoadedImage,
        import: Option<&Path>,
        (room, space): (&ImageRoom, &ImageSpace),
    ) -> Result<()> {
        let Footprint { first, later } = self.measure_image(loaded, import.is_some(), room)?;
        space.set_missing(first.plus(later));
        space.promise_rest()?;
        let store = self.store.fetcher();
        self.write_image(&loaded.tree, import, CountingSource { store, space })?;
        space.note_written_except(later);
        Ok(())
    }

    fn measure_image(
        &self,
        loaded: &LoadedImage,
        has_import: bool,
        room: &ImageRoom,
    ) -> Result<Footprint> {
        let tree = &loaded.tree;
        let own = Space {
            bytes: measure_metadata(tree) + OWN_INODES * BLOCK,
            inodes: OWN_INODES,
        };
        let files = tree.contents().len() as u64;
        let contents = Space::of_bytes(loaded.sizes.iter().sum());
        let none = Space::default();
        let (first, later) = match self.form {
            // The files of an import lie on the disk already.
            ImageForm::Lazy | ImageForm::Shared | ImageForm::Unpacked if has_import => (none, none),
            ImageForm::Lazy if self.is_on_demand => (none, none),
            ImageForm::Lazy | ImageForm::Shared => {
                let all = loaded.measure(0..loaded.sizes.len());
                // A look at each content would delay the start, so it is taken only if it matters.
                if room.is_crowded(room.read_free()?, all) {
                    (none, loaded.measure_absent(&self.dirs))
                } else {
                    (none, all)
                }
            }
            ImageForm::Served => {
                let marks = tree.count_content_bytes() / PIECE_BYTES;
                let map = files * BYTES_PER_CONTENT + contents.bytes / MAP_PART;
                (Space::of_bytes(marks + map), contents)
            }
            ImageForm::Whole => (contents, none),
            ImageForm::Unpacked => {
                let inodes = tree.count_inodes();
                let bytes = contents.bytes + inodes.saturating_sub(files) * BLOCK;
                (Space { bytes, inodes }, none)
            }
        };
        let first = first.plus(own);
        Ok(Footprint { first, later })
    }

    fn write_image(
        &self,
        loaded: &ImageTree,
        import: Option<&Path>,
        mut source: impl ChunkSource,
    ) -> Result<()> {
        let tree = loaded.id();
        let (staged, dir) = self.dirs.stage()?;
        let create = || File::create_new(dir.erofs()).context("making the image's file");
        let mut is_complete = true;
        match (self.form, import) {
            (ImageForm::Unpacked, Some(import)) => {
                fs::rename(import, dir.rootfs()).context("moving the unpacked image")?;
            }
            (ImageForm::Unpacked, None) => {
                let options = RestoreOptions {
                    kind: TreeKind::Image,
                    ..RestoreOptions::default()
                };
                restore_tree(tree, &dir.rootfs(), &mut source, options)
                    .map_err(|e| restore_error(&e))?;
            }
            (ImageForm::Whole, _) => {
                write_whole(loaded, &create()?, &mut source).map_err(|e| restore_error(&e))?;
            }
            (ImageForm::Served, _) => {
                let base = write_base(loaded, create()?, &mut source);
                is_complete = base.map_err(|e| restore_error(&e))?.count_pieces() == 0;
            }
            (ImageForm::Lazy | ImageForm::Shared, _) => {
                write_metadata(loaded, &create()?).map_err(|e| restore_error(&e))?;
                is_complete = import.is_some_and(|root| self.move_contents(loaded, root, &dir));
            }
        }
        if is_complete {
            dir.mark(Mark::Complete)?;
        }
        let place = self.dirs.locate(tree, self.form);
        self.dirs.place(staged, &place)?;
        if place.has(Mark::Complete) {
            place.sync_later();
        }
        Ok(())
    }

    /// Takes the contents from an import. Returns false if some could not be, such as those with
    /// too long a path.
    fn move_contents(&self, tree: &ImageTree, import: &Path, dir: &ImageDir) -> bool {
        let missing = tree.contents().iter().filter(|content| {
            let path = import.join(OsStr::from_bytes(&tree.find_path(content)));
            !self.dirs.share_content(dir, &content.name)
                && self.dirs.move_content(dir, &content.name, &path).is_err()
        });
        missing.count() == 0
    }
}
