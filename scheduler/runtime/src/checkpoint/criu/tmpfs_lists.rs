//! Lets a restore fill `/dev` and `/dev/shm` without `tar` and `gzip`, for `restore`.
//!
//! Most of their archives hold only mount points and links. CRIU gets a list in place of such an
//! archive, and `criu-plugin.rs` makes its entries. All other archives are left to `tar`.

use crate::checkpoint::images::edits::{Edit, Images};
use flate2::read::GzDecoder;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use tar::{Archive, Entry, EntryType};

/// The start of a list, and the plugin's limit of its length.
const LIST_MARK: &[u8] = b"tidepool-list\0";
const MAX_LIST_BYTES: usize = 8 << 10;

/// Replaces the plain archives in `dir`. Only for a CRIU that has preloaded the plugin.
pub(crate) fn edit_images(dir: &Path, images: &mut Images) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("tmpfs-dev-")
            && !images.edits().contains_key(&name)
            && let Some(list) = build_list(GzDecoder::new(File::open(dir.join(&name))?))
        {
            images.insert(name, Edit::Bytes(list));
        }
    }
    Ok(())
}

fn build_list(archive: impl Read) -> Option<Vec<u8>> {
    let (mut archive, mut list) = (Archive::new(archive), Vec::new());
    let mut entries = archive.entries().ok()?;
    // The root goes last, since each new entry changes its time.
    let root = encode_entry(entries.next()?.ok()?)?;
    for entry in entries {
        list.extend(encode_entry(entry.ok()?)?);
        if list.len() > MAX_LIST_BYTES {
            return None;
        }
    }
    Some([LIST_MARK, &list, &root].concat()).filter(|list| list.len() <= MAX_LIST_BYTES)
}

/// Encodes mode, user, group, seconds, nanoseconds, name and link, each as a C string. Returns
/// nothing but for the root and its directories, symbolic links and empty files.
fn encode_entry(mut entry: Entry<'_, impl Read>) -> Option<Vec<u8>> {
    let header = entry.header().clone();
    let kind = match header.entry_type() {
        EntryType::Directory => libc::S_IFDIR,
        EntryType::Symlink => libc::S_IFLNK,
        EntryType::Regular if entry.size() == 0 => libc::S_IFREG,
        _ => return None,
    };
    let mut time = (header.mtime().ok()?, 0);
    for field in entry.pax_extensions().ok()?.into_iter().flatten() {
        let field = field.ok()?;
        match field.key().ok()? {
            "path" | "linkpath" => {}
            "mtime" => time = parse_time(field.value().ok()?)?,
            _ => return None,
        }
    }
    let path = entry.path().ok()?;
    let name = match path.file_name() {
        Some(name) if path.parent()? == Path::new(".") => name.as_encoded_bytes(),
        None if *path == *Path::new(".") => b".",
        _ => return None,
    };
    let mode = kind | (header.mode().ok()? & 0o7777);
    let (user, group) = (header.uid().ok()?, header.gid().ok()?);
    let (seconds, nanos) = (i64::try_from(time.0).ok()?, time.1);
    let numbers = format!("{mode}\0{user}\0{group}\0{seconds}\0{nanos}");
    let link = entry.link_name_bytes().unwrap_or_default();
    let fields: [&[u8]; 4] = [numbers.as_bytes(), name, &link, b""];
    (!name.contains(&0) && !link.contains(&0)).then(|| fields.join(&0))
}

fn parse_time(text: &str) -> Option<(u64, u32)> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    Some((seconds.parse().ok()?, nanos))
}
