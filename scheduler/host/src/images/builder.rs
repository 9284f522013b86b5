//! Makes the directory of an image from its tree. `local.rs` calls this on a blocking thread.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use tidepool_fs::TreeKind;
use tidepool_fs::erofs::{ImageTree, write_base, write_metadata, write_whole};
use tidepool_fs::restore::{RestoreOptions, restore_tree};
use tidepool_proto::TreeId;

use crate::error::{Context, Result};
use crate::images::dirs::{ImageDir, ImageDirs, ImageForm, Mark};
use crate::store::history::restore_error;
use crate::store::transfer::Store;

#[derive(Clone)]
pub(super) struct ImageBuilder {
    pub(super) store: Store,
    pub(super) dirs: ImageDirs,
    pub(super) form: ImageForm,
}

impl ImageBuilder {
    pub(super) fn load(&self, tree: TreeId) -> Result<ImageTree> {
        ImageTree::load(tree, &mut self.store.fetcher()).map_err(|e| restore_error(&e))
    }

    /// Makes an image, with the files of its `import` if there is one.
    pub(super) fn build(&self, loaded: &ImageTree, import: Option<&Path>) -> Result<()> {
        let tree = loaded.id();
        let (staged, dir) = self.dirs.stage()?;
        let mut source = self.store.fetcher();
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
