//! Unpacks tars (plain, gzip or zstd) for `images::import`, and image layers for `oci`.

use std::fs::File;
use std::io::{BufReader, Read, Seek};
use std::path::Path;

use tidepool_proto::api::ImageKind;
use tidepool_proto::tree::{MAX_NAME, MAX_TARGET, Meta};

use super::error::{ImageError, io_error, refused};
use super::tar_reader::{Entry, TarReader, type_flag};
use super::unpacker::{BUFFER_BYTES, Unpacker, clean_path};
use crate::capture::{TreeKind, keeps_xattr};
use crate::index::join;
use crate::sys::{MAX_XATTR_VALUE, split_path};

/// A layer's entry with this prefix removes the name that follows it.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// A layer's entry of this name removes the lower layers' entries from its directory.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// The most bytes after a tar's end mark: padding to the block size of its writer.
const MAX_TRAILER: u64 = 64 << 20;

/// The compression of a tar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
}

pub(super) fn detect_compression(head: &[u8]) -> Compression {
    match head {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
        _ => Compression::None,
    }
}

/// Returns a reader of the decompressed bytes of a tar.
pub(super) fn decompress<'r>(mut raw: impl Read + 'r) -> Result<Box<dyn Read + 'r>, ImageError> {
    let mut head = Vec::new();
    raw.by_ref()
        .take(4)
        .read_to_end(&mut head)
        .map_err(io_error("cannot read the archive"))?;
    let kind = detect_compression(&head);
    let all = BufReader::with_capacity(BUFFER_BYTES, std::io::Cursor::new(head).chain(raw));
    Ok(match kind {
        Compression::None => Box::new(all),
        Compression::Gzip => Box::new(BufReader::with_capacity(
            BUFFER_BYTES,
            flate2::bufread::MultiGzDecoder::new(all),
        )),
        Compression::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(all)
                .map_err(io_error("cannot read the archive"))?;
            // 128 MiB, the default of `zstd --long`.
            decoder
                .window_log_max(27)
                .map_err(io_error("cannot read the archive"))?;
            Box::new(BufReader::with_capacity(BUFFER_BYTES, decoder))
        }
    })
}

/// Tells whether a file is a tar of a root file system or of an OCI layout.
pub(super) fn detect(source: &Path) -> Result<ImageKind, ImageError> {
    let not_an_image = |why: String| ImageError::NotAnImage {
        source_path: source.display().to_string(),
        why,
    };
    let mut tar = TarReader::new(decompress(open(source)?)?);
    // The archive of a layout begins with one of its fixed names, perhaps after `./`.
    let mut first = tar.next();
    if matches!(&first, Ok(Some(entry)) if clean_path(&entry.path).is_ok_and(|p| p.is_empty())) {
        first = match tar.next() {
            Ok(None) => first,
            second => second,
        };
    }
    match first {
        Ok(Some(first)) => {
            let path = clean_path(&first.path).unwrap_or_default();
            let top = path.split(|b| *b == b'/').next().unwrap_or_default();
            let oci = [
                b"blobs".as_slice(),
                b"oci-layout",
                b"index.json",
                b"manifest.json",
            ];
            Ok(match oci.contains(&top) {
                true => ImageKind::OciLayout,
                false => ImageKind::Tar,
            })
        }
        Err(e) => Err(not_an_image(e.to_string())),
        Ok(None) => Err(not_an_image("an empty archive".into())),
    }
}

pub(super) fn open(source: &Path) -> Result<File, ImageError> {
    File::open(source).map_err(io_error(format!("cannot open {}", source.display())))
}

pub(super) fn unpack_tar(source: &Path, out: &mut Unpacker<'_, '_>) -> Result<(), ImageError> {
    let mut file = open(source)?;
    file.rewind().map_err(io_error("cannot read the archive"))?;
    unpack_entries(decompress(file)?, out, false)
}

/// Applies the whiteouts of a layer to the layers below, which are unpacked already.
pub(super) fn apply_whiteouts(
    raw: impl Read,
    out: &mut Unpacker<'_, '_>,
) -> Result<(), ImageError> {
    let mut tar = TarReader::new(decompress(raw)?);
    while let Some(entry) = tar.next()? {
        let path = clean_path(&entry.path)?;
        let (dir, name) = split_path(&path);
        if name == OPAQUE {
            out.clear_dir(dir)?;
        } else if let Some(gone) = name.strip_prefix(WHITEOUT_PREFIX) {
            if gone.is_empty() || gone == b"." || gone == b".." {
                return Err(refused(&path, "a whiteout of no name"));
            }
            out.remove(&join(dir, gone))?;
        }
    }
    Ok(())
}

/// Unpacks a layer over the layers below. Apply its whiteouts first.
pub(super) fn unpack_layer(raw: impl Read, out: &mut Unpacker<'_, '_>) -> Result<(), ImageError> {
    unpack_entries(decompress(raw)?, out, true)
}

fn unpack_entries(
    raw: Box<dyn Read + '_>,
    out: &mut Unpacker<'_, '_>,
    is_layer: bool,
) -> Result<(), ImageError> {
    let mut tar = TarReader::new(raw);
    while let Some(entry) = tar.next()? {
        out.count_entry()?;
        let path = clean_path(&entry.path)?;
        if is_layer && split_path(&path).1.starts_with(WHITEOUT_PREFIX) {
            continue;
        }
        if path.is_empty() && entry.kind != type_flag::DIRECTORY {
            return Err(refused(&entry.path, "an entry without a name"));
        }
        unpack_entry(&mut tar, &entry, &path, out)?;
    }
    tar.finish(MAX_TRAILER)
}

/// Unpacks one entry. `path` is its cleaned path.
fn unpack_entry<R: Read>(
    tar: &mut TarReader<R>,
    entry: &Entry,
    path: &[u8],
    out: &mut Unpacker<'_, '_>,
) -> Result<(), ImageError> {
    let meta = read_meta(entry, path, out)?;
    match entry.kind {
        type_flag::FILE => {
            // `count_bytes` always fails here, so an oversized file is never written.
            if entry.size > out.limits().bytes {
                out.count_bytes(entry.size)?;
            }
            out.add_file(path, &meta, entry.size, &mut tar.content())
        }
        type_flag::HARD_LINK => {
            let target = clean_path(&entry.link).map_err(|e| match e {
                ImageError::Unsafe { why, .. } => {
                    refused(path, format!("a hard link out of the archive: {why}"))
                }
                e => e,
            })?;
            if target.is_empty() {
                return Err(refused(path, "a hard link without a target"));
            }
            out.add_hard_link(path, &target)
        }
        type_flag::SYMLINK => {
            let target = &entry.link;
            if target.is_empty() || target.len() >= MAX_TARGET || target.contains(&0) {
                return Err(refused(path, "a symbolic link with no valid target"));
            }
            out.add_symlink(path, target, &meta)
        }
        type_flag::CHAR_DEVICE | type_flag::BLOCK_DEVICE => {
            let why = "a device: sandboxes get theirs from the runtime";
            Err(refused(path, why))
        }
        type_flag::DIRECTORY => out.add_dir(path, meta),
        type_flag::FIFO => out.add_fifo(path, &meta),
        kind => {
            let why = format!("an entry of unknown type {:?}", kind as char);
            Err(refused(path, why))
        }
    }
}

/// Returns the metadata of an entry. Unknown extended attributes are left out, with a note.
fn read_meta(entry: &Entry, path: &[u8], out: &mut Unpacker<'_, '_>) -> Result<Meta, ImageError> {
    let id = |n: u64, what: &str| {
        u32::try_from(n).map_err(|_| refused(path, format!("a {what} of {n}")))
    };
    let mut meta = Meta {
        mode: (entry.mode & 0o7777) as u32,
        uid: id(entry.uid, "user id")?,
        gid: id(entry.gid, "group id")?,
        mtime_s: entry.mtime.0,
        mtime_ns: entry.mtime.1,
        ..Meta::default()
    };
    for (name, value) in &entry.xattrs {
        let known = name == b"security.capability"
            || name.starts_with(b"user.")
            || name.starts_with(b"system.posix_acl_");
        let fits = name.len() <= MAX_NAME && value.len() <= MAX_XATTR_VALUE && !name.contains(&0);
        if known && fits && keeps_xattr(TreeKind::Image, name) {
            meta.xattrs.push((name.clone(), value.clone()));
        } else {
            let name = String::from_utf8_lossy(name);
            out.add_note(path, &format!("extended attribute {name} left out"));
        }
    }
    meta.xattrs.sort_unstable();
    meta.xattrs.dedup_by(|a, b| a.0 == b.0);
    Ok(meta)
}
