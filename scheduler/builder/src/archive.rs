//! Recognises the archives that `ADD` unpacks. `copy` calls it.

use std::fs::File;
use std::io::{self, Read, Seek};

use tempfile::NamedTempFile;
use tidepool_fs::images::ImportLimits;
use tidepool_proto::tree::Kind;

use crate::error::{BuildError, Result};
use crate::store::BuildStore;
use crate::trees::{Node, copy_content};

const TAR_HEADER_BYTES: usize = 512;
/// The most memory for an xz file.
const XZ_MEMORY_KIB: u32 = 256 << 10;

/// If the node is a tar, compressed or not, writes it to a file for an import.
pub(crate) fn fetch_archive(node: &Node, store: &dyn BuildStore) -> Result<Option<NamedTempFile>> {
    let Kind::File { content, .. } = &node.kind else {
        return Ok(None);
    };
    let mut fetched = store.create_scratch_file()?;
    copy_content(&mut *store.open_chunks(), content, &mut fetched)?;
    let (mut plain, mut first) = (decompress(fetched.as_file())?, [0; TAR_HEADER_BYTES]);
    if plain.read_exact(&mut first).is_err() || !has_checksum(&first) {
        return Ok(None);
    }
    // An import takes absolute names only after an entry for the root.
    let mut root = describe_entry(0o755, 0);
    root.as_old_mut().name[0] = b'/';
    root.set_entry_type(tar::EntryType::Directory);
    root.set_cksum();
    let rest = plain.take(2 * ImportLimits::default().bytes);
    let whole = root.as_bytes().chain(&first[..]).chain(rest);
    let mut archive = store.create_scratch_file()?;
    let copied = zstd::stream::copy_encode(whole, &mut archive, 1);
    copied.map_err(|e| BuildError::invalid(format!("cannot unpack the archive: {e}")))?;
    Ok(Some(archive))
}

/// Returns the header of an entry that root makes now.
pub(crate) fn describe_entry(mode: u32, size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(size as u64);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(
        std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_secs(),
    );
    header
}

fn decompress(mut file: &File) -> io::Result<Box<dyn Read + '_>> {
    let mut magic = Vec::new();
    file.rewind()?;
    file.take(6).read_to_end(&mut magic)?;
    file.rewind()?;
    Ok(match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(file)),
        [b'B', b'Z', b'h', ..] => Box::new(bzip2::read::MultiBzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::new(file)?),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => Box::new(lzma_rust2::XzReader::new_mem_limit(
            io::BufReader::new(file),
            true,
            XZ_MEMORY_KIB,
        )),
        _ => Box::new(file),
    })
}

fn has_checksum(block: &[u8]) -> bool {
    let header = tar::Header::from_byte_slice(block);
    let mut expected = header.clone();
    expected.set_cksum();
    header.cksum().is_ok() && header.cksum().ok() == expected.cksum().ok()
}
