//! Makes the trees of images: from a directory or an archive, or from pulled layers.
//!
//! The host daemon calls [`import_with`], which unpacks a source and captures it. For a pull it
//! calls [`store_layer`] and [`stack_layers`], which write no files. Layers are applied with their
//! whiteouts (marks of removed names), so the result has none.
//!
//! The source is not trusted. `..` in a path, a hard link out of the archive, or too many entries
//! or bytes end the import with an error, and the destination is removed. Symbolic links are
//! followed only within the image.

mod archive;
mod compression;
mod digest;
mod directory;
pub mod documents;
mod entries;
mod error;
mod joined;
mod layer;
mod notes;
mod oci;
mod root;
mod selection;
mod stack;
mod tar;
mod tar_reader;
mod unpacker;

use std::path::Path;

use rustix::fs::Mode;
use tidepool_proto::api::{ImageConfig, ImageKind};
use tidepool_proto::{DomainKey, TreeId};

use crate::capture::{self, CaptureOptions, CapturedTree, TreeKind};
use crate::chunks::ChunkSink;
use crate::index::TreeIndex;
use crate::restore::{RestoreError, open_empty_dir, remove_tree};

use archive::Archive;
pub use digest::parse_digest;
use documents::{Configuration, Platform, is_saved_list};
pub use error::ImageError;
use error::io_error;
pub use joined::{TreePart, join_trees, split_tree};
pub use layer::{StoredTree, store_layer};
pub(crate) use layer::{store_node, store_root};
pub use stack::stack_layers;
use unpacker::Unpacker;
pub use unpacker::{ImportLimits, OnProgress};

/// The choices of an import.
#[derive(Debug, Clone, Default)]
pub struct ImportOptions {
    /// If `None`, [`detect`] finds it.
    pub kind: Option<ImageKind>,
    /// The tag of an image, in an archive that has several.
    pub select: Option<String>,
    /// The name that the image gets. It selects one if `select` is `None`.
    pub name: String,
    /// `OS/ARCH[/VARIANT]`. If `None`, that of this machine.
    pub platform: Option<String>,
    pub limits: ImportLimits,
}

/// An imported image.
#[derive(Debug)]
pub struct Imported {
    pub tree: TreeId,
    /// The index of the unpacked directory.
    pub index: TreeIndex,
    pub kind: ImageKind,
    /// Logical bytes of its files.
    pub bytes: u64,
    pub files: u64,
    /// Empty for a directory or a plain tar.
    pub config: ImageConfig,
    pub platform: Option<Platform>,
    /// Entries that were left out or changed, one sentence each; a bounded sample.
    pub notes: Vec<String>,
}

/// Tells which kind of image `source` is, by its content.
pub fn detect(source: &Path) -> Result<ImageKind, ImageError> {
    let meta =
        std::fs::metadata(source).map_err(io_error(format!("cannot read {}", source.display())))?;
    if meta.is_dir() {
        return Ok(detect_dir(source));
    }
    if !meta.is_file() {
        return Err(ImageError::NotAnImage {
            source_path: source.display().to_string(),
            why: "neither a directory nor a file".into(),
        });
    }
    tar::detect(source)
}

fn detect_dir(source: &Path) -> ImageKind {
    let has = |name: &str| source.join(name).is_file();
    let read = |name: &str| {
        let file = has(name).then(|| tar::open(&source.join(name)).ok());
        file.flatten().map(tar::read_start).unwrap_or_default()
    };
    if has("oci-layout") && has("index.json") || tar::is_copied_version(&read("version")) {
        ImageKind::OciLayout
    } else if is_saved_list(&read("manifest.json")) {
        ImageKind::DockerArchive
    } else {
        ImageKind::Directory
    }
}

/// Calls [`import_with`] for a source that has one image, for this machine.
pub fn import(
    source: &Path,
    kind: Option<ImageKind>,
    dest: &Path,
    key: &DomainKey,
    limits: ImportLimits,
    sink: &mut dyn ChunkSink,
    progress: &mut OnProgress<'_>,
) -> Result<Imported, ImageError> {
    let options = ImportOptions {
        kind,
        limits,
        ..ImportOptions::default()
    };
    import_with(source, dest, key, &options, sink, progress)
}

/// Unpacks `source` into `dest` and captures it. `dest` must be empty or not exist.
///
/// A failure removes `dest`, unless the failure is that `dest` was not empty.
pub fn import_with(
    source: &Path,
    dest: &Path,
    key: &DomainKey,
    options: &ImportOptions,
    sink: &mut dyn ChunkSink,
    progress: &mut OnProgress<'_>,
) -> Result<Imported, ImageError> {
    let kind = match options.kind {
        Some(kind) => kind,
        None => detect(source)?,
    };
    let imported = unpack(source, kind, dest, options, progress).and_then(|unpacked| {
        progress("reading files", 0, None);
        let options = CaptureOptions {
            kind: TreeKind::Image,
            ..CaptureOptions::default()
        };
        let captured = capture::capture_tree(dest, key, options, None, sink)?;
        Ok(unpacked.into_imported(kind, captured))
    });
    match &imported {
        // Files that were there before the import stay.
        Ok(_) | Err(ImageError::Dest(RestoreError::NotEmpty { .. })) => {}
        Err(_) => {
            if let Err(error) = remove_tree(dest) {
                tracing::warn!(dest = %dest.display(), %error, "cannot remove failed import");
            }
        }
    }
    imported
}

/// Results of unpacking, apart from the files.
struct Unpacked {
    configuration: Configuration,
    notes: Vec<String>,
}

fn unpack(
    source: &Path,
    kind: ImageKind,
    dest: &Path,
    options: &ImportOptions,
    progress: &mut OnProgress<'_>,
) -> Result<Unpacked, ImageError> {
    let root = open_empty_dir(dest, Mode::from_raw_mode(0o755))?;
    let wanted = oci::Wanted {
        select: options.select.as_deref(),
        name: &options.name,
        platform: Platform::parse_or_own(options.platform.as_deref())?,
    };
    let mut unpacker = Unpacker::new(root, options.limits, progress);
    let mut configuration = Configuration::default();
    match kind {
        ImageKind::Directory => directory::copy_dir(source, &mut unpacker)?,
        ImageKind::Tar => tar::unpack_tar(source, &mut unpacker)?,
        ImageKind::OciLayout | ImageKind::DockerArchive => {
            let archive = Archive::open(source, dest, options.limits.bytes)?;
            configuration = oci::unpack_image(&archive, &wanted, &mut unpacker)?;
        }
    }
    let notes = unpacker.finish()?;
    Ok(Unpacked {
        configuration,
        notes,
    })
}

impl Unpacked {
    fn into_imported(self, kind: ImageKind, captured: CapturedTree) -> Imported {
        let mut notes = self.notes;
        notes.extend(captured.notes);
        notes.extend(self.configuration.notes);
        Imported {
            tree: captured.tree,
            index: captured.index,
            kind,
            bytes: captured.bytes,
            files: captured.files,
            config: self.configuration.config,
            platform: self.configuration.platform,
            notes,
        }
    }
}
