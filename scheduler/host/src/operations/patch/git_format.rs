//! Writes the change of one file as `git diff --binary` does. `similar` finds the changed lines.

use std::io::Write;
use std::time::Instant;

use flate2::Compression;
use flate2::write::ZlibEncoder;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use similar::{Algorithm, ChangeTag, DiffOp, capture_diff_slices_deadline, group_diff_ops};
use tidepool_scheduler_core::patch_paths::GitMode;

const CONTEXT_LINES: usize = 3;
/// Git wants whole object ids only for binary files.
const SHORT_ID_DIGITS: usize = 12;
const BASE85: &[u8; 85] =
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~";
/// The first letter of a line of binary data tells its number of bytes, from 1 on.
const LINE_LENGTHS: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A file or link with its bytes.
pub(super) struct Version {
    pub(super) mode: GitMode,
    pub(super) bytes: Vec<u8>,
}

impl Version {
    /// Returns `None` for a binary file. Text in other encodings counts as binary, so that a patch
    /// is always UTF-8.
    pub(super) fn as_text(&self) -> Option<&str> {
        let text = std::str::from_utf8(&self.bytes).ok()?;
        (!text.contains('\0')).then_some(text)
    }
}

/// Formats the change of a path; nothing if both versions are equal. After the `deadline`, the
/// result is correct, but may be longer than it has to be.
pub(super) fn format_change(
    path: &[u8],
    before: Option<&Version>,
    after: Option<&Version>,
    deadline: Instant,
) -> String {
    let [old_name, new_name] = ["a/", "b/"].map(|prefix| quote_name(prefix, path));
    let mut out = format!("diff --git {old_name} {new_name}\n");
    let mut kept_mode = String::new();
    match (before, after) {
        (None, None) => return String::new(),
        (None, Some(new)) => out += &format!("new file mode {:o}\n", new.mode as u32),
        (Some(old), None) => out += &format!("deleted file mode {:o}\n", old.mode as u32),
        (Some(old), Some(new)) if old.mode == new.mode && old.bytes == new.bytes => {
            return String::new();
        }
        (Some(old), Some(new)) if old.mode == new.mode => {
            kept_mode = format!(" {:o}", old.mode as u32);
        }
        (Some(old), Some(new)) if [old.mode, new.mode].contains(&GitMode::Link) => {
            // Git changes no file into a link, and no link into a file.
            let removal = format_change(path, before, None, deadline);
            return removal + &format_change(path, None, after, deadline);
        }
        (Some(old), Some(new)) => {
            out += &format!("old mode {:o}\n", old.mode as u32);
            out += &format!("new mode {:o}\n", new.mode as u32);
            if old.bytes == new.bytes {
                return out;
            }
        }
    }
    let [old_id, new_id] = [before, after].map(compute_object_id);
    let texts = [before, after].map(|version| version.map_or(Some(""), Version::as_text));
    let [Some(old_text), Some(new_text)] = texts else {
        out += &format!("index {old_id}..{new_id}{kept_mode}\n");
        write_binary(&mut out, after.map_or(&[], |new| &new.bytes));
        return out;
    };
    let [old_id, new_id] = [&old_id, &new_id].map(|id| &id[..SHORT_ID_DIGITS]);
    out += &format!("index {old_id}..{new_id}{kept_mode}\n");
    // The header alone creates or deletes an empty file.
    if old_text != new_text {
        out += &format!("--- {}\n", before.map_or("/dev/null", |_| &old_name));
        out += &format!("+++ {}\n", after.map_or("/dev/null", |_| &new_name));
        write_hunks(&mut out, old_text, new_text, deadline);
    }
    out
}

/// Quotes a name like a string of C, unless it has only visible ASCII characters.
fn quote_name(prefix: &str, path: &[u8]) -> String {
    let mut name = String::from(prefix);
    for byte in path {
        match byte {
            b'"' | b'\\' => name.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => name.push(char::from(*byte)),
            _ => name += &format!("\\{byte:03o}"),
        }
    }
    if name.contains([' ', '\\']) {
        format!("\"{name}\"")
    } else {
        name
    }
}

/// Computes git's name of a file's content. An absent file has zeros.
fn compute_object_id(version: Option<&Version>) -> String {
    let Some(version) = version else {
        return "0".repeat(40);
    };
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(format!("blob {}\0", version.bytes.len()).as_bytes());
    hash.update(&version.bytes);
    hex::encode(hash.finish())
}

fn write_hunks(out: &mut String, before: &str, after: &str, deadline: Instant) {
    let before: Vec<&str> = before.split_inclusive('\n').collect();
    let after: Vec<&str> = after.split_inclusive('\n').collect();
    let edits = capture_diff_slices_deadline(Algorithm::Myers, &before, &after, Some(deadline));
    for hunk in group_diff_ops(edits, CONTEXT_LINES) {
        *out += &format_hunk_header(&hunk);
        for line in hunk.iter().flat_map(|e| e.iter_changes(&before, &after)) {
            let text: &str = line.value();
            out.push(match line.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            });
            out.push_str(text);
            if !text.ends_with('\n') {
                out.push_str("\n\\ No newline at end of file\n");
            }
        }
    }
}

fn format_hunk_header(hunk: &[DiffOp]) -> String {
    // Only a hunk at the beginning of a file begins without context.
    let (old_start, new_start) = match hunk.first() {
        Some(first @ DiffOp::Equal { .. }) => (first.old_range().start, first.new_range().start),
        _ => (0, 0),
    };
    let format_range = |start: usize, len: usize| match len {
        0 => format!("{start},0"),
        1 => format!("{}", start + 1),
        _ => format!("{},{len}", start + 1),
    };
    let old = format_range(old_start, hunk.iter().map(|e| e.old_range().len()).sum());
    let new = format_range(new_start, hunk.iter().map(|e| e.new_range().len()).sum());
    format!("@@ -{old} +{new} @@\n")
}

/// Writes the whole new content, compressed and in git's base 85.
fn write_binary(out: &mut String, bytes: &[u8]) {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    let packed = encoder.write_all(bytes).and_then(|()| encoder.finish());
    let packed = packed.expect("a vector takes every write");
    *out += &format!("GIT binary patch\nliteral {}\n", bytes.len());
    for line in packed.chunks(LINE_LENGTHS.len()) {
        out.push(char::from(LINE_LENGTHS[line.len() - 1]));
        for group in line.chunks(4) {
            let mut padded = [0; 4];
            padded[..group.len()].copy_from_slice(group);
            let value = u32::from_be_bytes(padded);
            for weight in [85 * 85 * 85 * 85, 85 * 85 * 85, 85 * 85, 85, 1] {
                out.push(char::from(BASE85[(value / weight % 85) as usize]));
            }
        }
        out.push('\n');
    }
    out.push('\n');
}
