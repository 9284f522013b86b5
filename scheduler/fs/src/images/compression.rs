//! Detects the compression of an archive or a layer by its first bytes, and undoes it.

use std::io::{BufReader, Cursor, Read};

use super::error::{ImageError, io_error};

/// The size of the buffers through which archives are read.
pub(super) const BUFFER_BYTES: usize = 1 << 18;
/// Twice the dictionary of `xz -9`.
const MAX_XZ_MEMORY_KIB: u32 = 128 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

/// Reads the first bytes of an archive, and returns them with the compression that they show.
pub(super) fn detect_compression(raw: impl Read) -> Result<(Compression, Vec<u8>), ImageError> {
    let mut head = Vec::new();
    let read = raw.take(10).read_to_end(&mut head);
    read.map_err(io_error("cannot read the archive"))?;
    let compression = match head[..] {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Compression::Xz,
        [b'B', b'Z', b'h', _, 0x31, 0x41, 0x59, 0x26, 0x53, 0x59] => Compression::Bzip2,
        _ => Compression::None,
    };
    Ok((compression, head))
}

/// Returns a reader of the decompressed bytes of a tar.
pub(super) fn decompress<'r>(mut raw: impl Read + 'r) -> Result<Box<dyn Read + 'r>, ImageError> {
    let (compression, head) = detect_compression(&mut raw)?;
    let all = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(head).chain(raw));
    let plain: Box<dyn Read + 'r> = match compression {
        Compression::None => return Ok(Box::new(all)),
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(all)),
        Compression::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(all)),
        Compression::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(
            all,
            true,
            MAX_XZ_MEMORY_KIB,
        )),
        Compression::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(all)
                .map_err(io_error("cannot read the archive"))?;
            // 128 MiB, the default of `zstd --long`.
            decoder
                .window_log_max(27)
                .map_err(io_error("cannot read the archive"))?;
            Box::new(decoder)
        }
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)))
}
