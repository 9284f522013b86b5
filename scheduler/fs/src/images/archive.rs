//! The files of an OCI layout or a `docker save` archive, in a directory or a tar, for `oci`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::compression::{BUFFER_BYTES, Compression, decompress, detect_compression};
use super::documents::MAX_DOCUMENT_BYTES;
use super::entries::{PathRule, clean_path};
use super::error::{ImageError, damaged, io_error};
use super::tar::open;
use super::tar_reader::{TarReader, type_flag};
use crate::capture::display_path;
use crate::index::join;
use crate::sys::split_path;

const MAX_FILES: usize = 100_000;
/// `docker save` writes a layer that it has written before as a link to that.
const MAX_LINKS: usize = 4;

pub(super) enum Archive {
    Dir(PathBuf),
    Tar {
        /// Uncompressed.
        file: File,
        members: BTreeMap<Vec<u8>, Member>,
    },
}

pub(super) enum Member {
    File {
        offset: u64,
        len: u64,
    },
    /// With the path of its target from the root.
    Link(Vec<u8>),
}

enum Opened<'a> {
    File(Box<dyn Read + 'a>),
    Link(Vec<u8>),
    Missing,
}

impl Archive {
    /// A compressed tar of at most `max` bytes is decompressed into a file beside `dest` first.
    pub(super) fn open(source: &Path, dest: &Path, max: u64) -> Result<Self, ImageError> {
        if source.is_dir() {
            return Ok(Self::Dir(source.to_owned()));
        }
        let mut file = open(source)?;
        let (compression, _) = detect_compression(&mut file)?;
        rewind(&mut file)?;
        if compression != Compression::None {
            file = decompress_to_file(file, dest, max)?;
        }
        let mut members = BTreeMap::new();
        let mut tar = TarReader::new(BufReader::with_capacity(BUFFER_BYTES, &file));
        while let Some(entry) = tar.next()? {
            let path = clean_path(&entry.path, PathRule::Rooted)?;
            let member = match entry.kind {
                type_flag::FILE => Member::File {
                    offset: tar.position(),
                    len: entry.size,
                },
                type_flag::SYMLINK => Member::Link(follow_link(split_path(&path).0, &entry.link)),
                type_flag::HARD_LINK => Member::Link(follow_link(b"", &entry.link)),
                _ => continue,
            };
            members.insert(path, member);
            if members.len() > MAX_FILES {
                let why = format!("more than {MAX_FILES} files in a layout");
                return Err(ImageError::TooLarge { why });
            }
        }
        Ok(Self::Tar { file, members })
    }

    pub(super) fn has_file(&self, path: &str) -> bool {
        !matches!(self.open_member(path.as_bytes()), Ok(Opened::Missing))
    }

    /// Opens a file. If that is a link, its target is looked for within the archive.
    pub(super) fn open_file(&self, path: &str) -> Result<Box<dyn Read + '_>, ImageError> {
        let mut next = clean_path(path.as_bytes(), PathRule::Rooted)?;
        for _ in 0..MAX_LINKS {
            match self.open_member(&next)? {
                Opened::File(file) => return Ok(file),
                Opened::Link(target) => next = target,
                Opened::Missing => break,
            }
        }
        Err(damaged(format!("{path:.200} is missing")))
    }

    fn open_member(&self, path: &[u8]) -> Result<Opened<'_>, ImageError> {
        let root = match self {
            Self::Dir(root) => root,
            Self::Tar { file, members } => {
                return Ok(match members.get(path) {
                    Some(&Member::File { offset, len }) => {
                        Opened::File(Box::new(OffsetReader { file, at: offset }.take(len)))
                    }
                    Some(Member::Link(target)) => Opened::Link(target.clone()),
                    None => Opened::Missing,
                });
            }
        };
        let (at, shown) = (root.join(OsStr::from_bytes(path)), display_path(path));
        let failed = io_error(format!("cannot open {shown}"));
        match fs::symlink_metadata(&at) {
            Ok(meta) if meta.is_file() => Ok(Opened::File(Box::new(open(&at)?))),
            Ok(meta) if meta.is_symlink() => {
                let target = fs::read_link(&at).map_err(failed)?;
                let target = target.as_os_str().as_bytes();
                Ok(Opened::Link(follow_link(split_path(path).0, target)))
            }
            Ok(_) => Err(damaged(format!("{shown} is not a regular file"))),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(Opened::Missing),
            Err(e) => Err(failed(e)),
        }
    }

    pub(super) fn read_document(&self, path: &str) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        self.open_file(path)?
            .take(MAX_DOCUMENT_BYTES + 1)
            .read_to_end(&mut bytes)
            .map_err(io_error(format!("cannot read {path}")))?;
        if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
            let why = format!("{path} has more than {MAX_DOCUMENT_BYTES} bytes");
            return Err(ImageError::TooLarge { why });
        }
        Ok(bytes)
    }
}

/// Returns the path from the root that a link in `dir` names.
fn follow_link(dir: &[u8], target: &[u8]) -> Vec<u8> {
    let start: &[u8] = if target.starts_with(b"/") { b"" } else { dir };
    let names = target.split(|b| *b == b'/');
    names.fold(start.to_vec(), |path, name| match name {
        b"" | b"." => path,
        b".." => split_path(&path).0.to_vec(),
        name => join(&path, name),
    })
}

fn rewind(file: &mut File) -> Result<(), ImageError> {
    file.rewind().map_err(io_error("cannot read the archive"))
}

/// Decompresses into an unnamed temporary file beside `dest`.
fn decompress_to_file(file: File, dest: &Path, max: u64) -> Result<File, ImageError> {
    let dir = dest.parent().unwrap_or(Path::new("."));
    let flags =
        rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR | rustix::fs::OFlags::CLOEXEC;
    let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
    let what = || format!("cannot write a temporary file in {}", dir.display());
    let fd = rustix::fs::open(dir, flags, mode).map_err(|e| io_error(what())(e.into()))?;
    let mut out = File::from(fd);
    let mut plain = decompress(file)?;
    let mut buf = vec![0; BUFFER_BYTES];
    let mut total = 0;
    loop {
        match plain.read(&mut buf) {
            Ok(0) => break,
            Ok(n) => {
                total += n as u64;
                if total > max {
                    return Err(ImageError::TooLarge {
                        why: format!("the archive has more than {max} bytes"),
                    });
                }
                out.write_all(&buf[..n]).map_err(io_error(what()))?;
            }
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
            Err(e) => return Err(damaged(e.to_string())),
        }
    }
    rewind(&mut out)?;
    Ok(out)
}

/// Reads a file from a position without moving its cursor, so that several readers can share it.
struct OffsetReader<'f> {
    file: &'f File,
    at: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let n = std::os::unix::fs::FileExt::read_at(self.file, buf, self.at)?;
        self.at += n as u64;
        Ok(n)
    }
}
