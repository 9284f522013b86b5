//! Imports images: unpacks a directory, tar or OCI layout and captures it as a tree.
//!
//! The host daemon calls [`import`]. The unpacked directory is the lower layer of sandboxes. OCI
//! layers are applied with their whiteouts (marks of removed names), so the result has none.
//!
//! The source is not trusted. An absolute path, `..`, a path through a symbolic link, a hard link
//! out of the archive, a device in an archive, or too many entries or bytes end the import with an
//! error, and the destination is removed.

mod directory;
mod error;
mod oci;
mod tar;
mod tar_reader;
mod unpacker;

use std::path::Path;

use rustix::fs::Mode;
use tidepool_proto::api::ImageKind;
use tidepool_proto::{DomainKey, TreeId};

use crate::capture::{self, CaptureOptions, CapturedTree, TreeKind};
use crate::chunks::ChunkSink;
use crate::index::TreeIndex;
use crate::restore::{RestoreError, open_empty_dir, remove_tree};

pub use error::ImageError;
use error::io_error;
use oci::RunDefaults;
use unpacker::Unpacker;
pub use unpacker::{ImportLimits, OnProgress};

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
    /// `KEY=VALUE`, from the OCI configuration.
    pub env: Vec<String>,
    /// The working directory from the OCI configuration, or empty.
    pub cwd: String,
    /// The user from the OCI configuration, or empty.
    pub user: String,
    /// Entries that were left out, one sentence each; a bounded sample.
    pub notes: Vec<String>,
}

/// Tells which kind of image `source` is, by its content.
pub fn detect(source: &Path) -> Result<ImageKind, ImageError> {
    let meta =
        std::fs::metadata(source).map_err(io_error(format!("cannot read {}", source.display())))?;
    if meta.is_dir() {
        let oci = source.join("oci-layout").is_file() && source.join("index.json").is_file();
        return Ok(match oci {
            true => ImageKind::OciLayout,
            false => ImageKind::Directory,
        });
    }
    if !meta.is_file() {
        return Err(ImageError::NotAnImage {
            source_path: source.display().to_string(),
            why: "neither a directory nor a file".into(),
        });
    }
    tar::detect(source)
}

/// Unpacks `source` into `dest` and captures it. `dest` must be empty or not exist.
///
/// If `kind` is `None`, [`detect`] finds it. Any later failure removes `dest`, unless the failure
/// is that `dest` was not empty.
pub fn import(
    source: &Path,
    kind: Option<ImageKind>,
    dest: &Path,
    key: &DomainKey,
    limits: ImportLimits,
    sink: &mut dyn ChunkSink,
    progress: &mut OnProgress<'_>,
) -> Result<Imported, ImageError> {
    let kind = match kind {
        Some(kind) => kind,
        None => detect(source)?,
    };
    let imported = unpack(source, kind, dest, limits, progress).and_then(|unpacked| {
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
    defaults: RunDefaults,
    notes: Vec<String>,
}

fn unpack(
    source: &Path,
    kind: ImageKind,
    dest: &Path,
    limits: ImportLimits,
    progress: &mut OnProgress<'_>,
) -> Result<Unpacked, ImageError> {
    let root = open_empty_dir(dest, Mode::from_raw_mode(0o755))?;
    let mut unpacker = Unpacker::new(root, limits, progress);
    let mut defaults = RunDefaults::default();
    match kind {
        ImageKind::Directory => directory::copy_dir(source, &mut unpacker)?,
        ImageKind::Tar => tar::unpack_tar(source, &mut unpacker)?,
        ImageKind::OciLayout => defaults = oci::unpack_layout(source, &mut unpacker, dest)?,
    }
    let notes = unpacker.finish()?;
    Ok(Unpacked { defaults, notes })
}

impl Unpacked {
    fn into_imported(self, kind: ImageKind, captured: CapturedTree) -> Imported {
        let mut notes = self.notes;
        notes.extend(captured.notes);
        Imported {
            tree: captured.tree,
            index: captured.index,
            kind,
            bytes: captured.bytes,
            files: captured.files,
            env: self.defaults.env,
            cwd: self.defaults.cwd,
            user: self.defaults.user,
            notes,
        }
    }
}
