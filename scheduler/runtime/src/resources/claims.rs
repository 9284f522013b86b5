//! Numbers that only one sandbox of a machine can have, such as its id range.
//!
//! A file claims a number: its name is the number, its content the owner. All host daemons of a
//! machine share the directories of such files.
//!
//! `id_range` claims id ranges here, and `network::nat` claims addresses.

use crate::error::{Context, Result};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// A claim usually lies among so many numbers at the start of its owner's search.
const LIKELY_NUMBERS: usize = 32;

/// Claims one of `count` numbers for an owner. Returns nothing if all are in use.
pub(crate) fn claim(dir: &Path, owner: &Path, count: u32) -> Result<Option<u32>> {
    claim_among(dir, owner, count, Some)
}

/// Claims one of the numbers that `offer` returns for the indexes below `count`.
pub(crate) fn claim_among(
    dir: &Path,
    owner: &Path,
    count: u32,
    offer: impl Fn(u32) -> Option<u32>,
) -> Result<Option<u32>> {
    let cannot_claim = || format!("cannot claim a number in {}", dir.display());
    fs::create_dir_all(dir).context(cannot_claim)?;
    let owner = owner.as_os_str().as_encoded_bytes();
    // The owner is in the file before the file has its name, so that no claim is without an owner.
    let new = locate_new_claim(dir, owner);
    fs::write(&new, owner).context(cannot_claim)?;
    let claimed = link_to_free_number(dir, &new, order_numbers(owner, count, offer));
    fs::remove_file(&new).context(cannot_claim)?;
    claimed.context(cannot_claim)
}

/// Owners start their search at different numbers, so that the first try usually succeeds.
fn order_numbers(
    owner: &[u8],
    count: u32,
    offer: impl Fn(u32) -> Option<u32>,
) -> impl Iterator<Item = u32> {
    let hash = blake3::hash(owner);
    let start = u32::from_le_bytes([0, 1, 2, 3].map(|n| hash.as_bytes()[n]));
    (0..count).filter_map(move |n| offer(start.wrapping_add(n) % count))
}

fn link_to_free_number(
    dir: &Path,
    new: &Path,
    numbers: impl Iterator<Item = u32>,
) -> io::Result<Option<u32>> {
    for number in numbers {
        match fs::hard_link(new, dir.join(number.to_string())) {
            Ok(()) => return Ok(Some(number)),
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

/// Releases the number that [`claim`] gave an owner.
pub(crate) fn release(dir: &Path, owner: &Path, count: u32) {
    release_among(dir, owner, count, Some);
}

/// Releases the number of an owner. Reads all claims only if it is not among the likely ones.
pub(crate) fn release_among(
    dir: &Path,
    owner: &Path,
    count: u32,
    offer: impl Fn(u32) -> Option<u32>,
) {
    let owner = owner.as_os_str().as_encoded_bytes();
    let remove_own = |file: PathBuf| {
        fs::read(&file).is_ok_and(|content| content == owner) && fs::remove_file(file).is_ok()
    };
    // A crash may have left this file.
    let _ = fs::remove_file(locate_new_claim(dir, owner));
    let likely = order_numbers(owner, count, offer).take(LIKELY_NUMBERS);
    let removed = likely.filter(|number| remove_own(dir.join(number.to_string())));
    if removed.count() == 0 {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            remove_own(entry.path());
        }
    }
}

fn locate_new_claim(dir: &Path, owner: &[u8]) -> PathBuf {
    dir.join(format!(".{}", blake3::hash(owner).to_hex()))
}

/// Returns whether any number has an owner.
pub(crate) fn is_any_claimed(dir: &Path) -> Result<bool> {
    let cannot_read = || format!("cannot read {}", dir.display());
    for entry in fs::read_dir(dir).context(cannot_read)? {
        let name = entry.context(cannot_read)?.file_name();
        if name.as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_has_one_owner_until_it_is_released() {
        let dir = tempfile::tempdir().expect("a directory");
        let claim = |owner: &str| claim(dir.path(), Path::new(owner), 2).expect("read");
        let (one, two) = (claim("/one"), claim("/two"));
        assert!(one.is_some() && two.is_some() && one != two);
        assert_eq!(claim("/three"), None);
        release(dir.path(), Path::new("/one"), 2);
        assert_eq!(claim("/three"), one);
        assert_eq!(fs::read_dir(dir.path()).expect("read").count(), 2);
        fs::write(dir.path().join("other-file"), "").expect("written");
        assert!(is_any_claimed(dir.path()).expect("read"));
        for owner in ["/two", "/three"] {
            release(dir.path(), Path::new(owner), 2);
        }
        assert!(!is_any_claimed(dir.path()).expect("read"));
    }

    #[test]
    fn number_from_another_range_is_released() {
        let dir = tempfile::tempdir().expect("a directory");
        let owner = Path::new("/one");
        claim_among(dir.path(), owner, 8, |index| Some(1000 + index)).expect("claimed");
        release(dir.path(), owner, 8);
        assert_eq!(fs::read_dir(dir.path()).expect("read").count(), 0);
    }
}
