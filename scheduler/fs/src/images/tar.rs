//! Unpacks tars for `images::import`, and image layers for `oci`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use tidepool_proto::api::ImageKind;

use super::compression::decompress;
use super::documents::{MAX_DOCUMENT_BYTES, is_saved_list};
use super::entries::{EntryReader, PathRule, clean_path};
use super::error::{ImageError, io_error};
use super::notes::Notes;
use super::root::{Whiteouts, add_entry, is_whiteout};
use super::tar_reader::TarReader;
use super::unpacker::Unpacker;

/// Tells whether a file is the tar of a root file system, or that of an image with layers.
///
/// The file that tells often comes last. But a root soon has a path that no image archive has.
pub(super) fn detect(source: &Path) -> Result<ImageKind, ImageError> {
    let not_an_image = |why: String| ImageError::NotAnImage {
        source_path: source.display().to_string(),
        why,
    };
    let mut tar = TarReader::new(decompress(open(source)?)?);
    let first = tar.next().map_err(|e| not_an_image(e.to_string()))?;
    let mut next = Some(first.ok_or_else(|| not_an_image("an empty archive".into()))?);
    let mut kind = ImageKind::Tar;
    while let Some(entry) = next {
        let path = clean_path(&entry.path, PathRule::Rooted).unwrap_or_default();
        let names: Vec<&[u8]> = path.split(|b| *b == b'/').collect();
        match names[..] {
            [b"oci-layout"] | [b"blobs", b"sha256", _] => return Ok(ImageKind::OciLayout),
            [b"manifest.json"] if is_saved_list(&read_start(tar.content())) => {
                kind = ImageKind::DockerArchive;
            }
            [b"version"] if is_copied_version(&read_start(tar.content())) => {
                return Ok(ImageKind::OciLayout);
            }
            [_, _, _, ..] => return Ok(ImageKind::Tar),
            _ => {}
        }
        // Unpacking reports any damage.
        next = tar.next().unwrap_or_default();
    }
    Ok(kind)
}

/// Reads as much as a document may have. An error ends it.
pub(super) fn read_start(file: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = file.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes);
    bytes
}

/// Recognises the file `version` of `skopeo copy ... dir:`.
pub(super) fn is_copied_version(bytes: &[u8]) -> bool {
    bytes.starts_with(b"Directory Transport Version")
}

pub(super) fn open(source: &Path) -> Result<File, ImageError> {
    File::open(source).map_err(io_error(format!("cannot open {}", source.display())))
}

pub(super) fn unpack_tar(source: &Path, out: &mut Unpacker<'_, '_>) -> Result<(), ImageError> {
    unpack_entries(EntryReader::of_root(decompress(open(source)?)?), out, false)
}

/// Applies the whiteouts of a layer to the layers below, which are unpacked already.
pub(super) fn apply_whiteouts(
    raw: impl Read,
    out: &mut Unpacker<'_, '_>,
) -> Result<(), ImageError> {
    let mut entries = EntryReader::of_layer(decompress(raw)?);
    let (mut whiteouts, mut unused_notes) = (Whiteouts::default(), Notes::default());
    while let Some(entry) = entries.read_entry(&mut unused_notes)? {
        whiteouts.apply(out, &entry)?;
    }
    Ok(())
}

/// Unpacks a layer over the layers below. Apply its whiteouts first.
pub(super) fn unpack_layer(raw: impl Read, out: &mut Unpacker<'_, '_>) -> Result<(), ImageError> {
    unpack_entries(EntryReader::of_layer(decompress(raw)?), out, true)
}

fn unpack_entries(
    mut entries: EntryReader<impl Read>,
    out: &mut Unpacker<'_, '_>,
    is_layer: bool,
) -> Result<(), ImageError> {
    while let Some(entry) = entries.read_entry(out.notes())? {
        out.count_entry()?;
        if is_layer && is_whiteout(&entry.path) {
            continue;
        }
        if let Some(path) = add_entry(out, &entry, entries.rule())? {
            // `count_bytes` always fails here, so an oversized file is never written.
            if entry.size > out.limits().bytes {
                out.count_bytes(entry.size)?;
            }
            out.add_file(&path, &entry.meta, entry.size, &mut entries.content())?;
        }
    }
    entries.finish()
}
