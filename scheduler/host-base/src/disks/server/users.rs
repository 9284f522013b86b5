//! Tells the server of an image whether a container still has that image. `requests.rs` asks while
//! a read waits.
//!
//! The last unmount of an image waits for the kernel's reads ahead, and no signal ends that wait.
//! If the daemon unmounts, nobody can supply those reads, so the server has to give them up.
//!
//! A read can also wait before the first mount, since udev probes each new device. So each start
//! leaves a note in the server's directory, which counts as a container.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use tempfile::TempPath;
use tidepool_scheduler_core::mountinfo;

use crate::disks::sandbox_disk::IMAGE_LINK_PREFIX;

/// The table of mounts may be long, so it is read no more often.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// One look may miss a sandbox whose directory is being renamed.
const MAX_MISSES: u32 = 4;
const START_PREFIX: &str = "start-";
/// An older note does not count, since its daemon may be dead or may wait in an unmount.
const START_TIME: Duration = Duration::from_secs(60);

/// Tells the server in `dir` that a container will mount its image, until the note is dropped.
pub(crate) fn note_start(dir: &Path) -> io::Result<TempPath> {
    let note = tempfile::Builder::new()
        .prefix(START_PREFIX)
        .tempfile_in(dir);
    Ok(note?.into_temp_path())
}

fn has_start(dir: &Path, now: SystemTime) -> io::Result<bool> {
    let mut entries = fs::read_dir(dir)?.flatten();
    Ok(entries.any(|entry| {
        let written = || entry.metadata().and_then(|note| note.modified());
        (entry.file_name().to_string_lossy()).starts_with(START_PREFIX)
            && written().is_ok_and(|at| (at..at + START_TIME).contains(&now))
    }))
}

/// The looks that have found no container, one after another.
#[derive(Default)]
pub(super) struct ImageUsers {
    misses: u32,
    last_look: Option<Instant>,
}

impl ImageUsers {
    /// Returns whether no container has had the image of this server for a while.
    pub(super) fn have_left(&mut self) -> bool {
        let since = self.last_look.map(|at| at.elapsed());
        if since.is_none_or(|since| since >= LOOK_INTERVAL) {
            if since.is_some_and(|since| since > LOOK_INTERVAL * MAX_MISSES) {
                self.misses = 0;
            }
            // In doubt, a container has it.
            let has_user = has_user().unwrap_or(true);
            self.misses = if has_user { 0 } else { self.misses + 1 };
            self.last_look = Some(Instant::now());
        }
        self.misses >= MAX_MISSES
    }
}

/// Looks for a start, and then for a mounted overlay whose sandbox links to this server.
fn has_user() -> io::Result<bool> {
    if has_start(Path::new("."), SystemTime::now())? {
        return Ok(true);
    }
    let own = fs::metadata(".")?;
    let table = fs::read("/proc/self/mountinfo")?;
    for overlay in mountinfo::parse(&table).filter(|mount| mount.kind == b"overlay") {
        // The roots of a group lie one level deeper.
        for dir in overlay.path().ancestors().skip(1).take(2) {
            match links_to(dir, &own) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Ok(false) => {}
                found => return found,
            }
        }
    }
    Ok(false)
}

fn links_to(dir: &Path, server: &fs::Metadata) -> io::Result<bool> {
    let is_server = |own: fs::Metadata| (own.dev(), own.ino()) == (server.dev(), server.ino());
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if (entry.file_name().to_string_lossy()).starts_with(IMAGE_LINK_PREFIX)
            && fs::metadata(entry.path()).is_ok_and(is_server)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_counts_until_it_ends_or_its_note_is_old() {
        let dir = tempfile::tempdir().unwrap();
        fs::File::create(dir.path().join("base")).unwrap();
        let counts_after = |time| has_start(dir.path(), SystemTime::now() + time).unwrap();
        assert!(!counts_after(Duration::ZERO));
        let (first, second) = (note_start(dir.path()), note_start(dir.path()));
        drop(first.unwrap());
        assert!(counts_after(Duration::ZERO));
        assert!(!counts_after(START_TIME));
        drop(second.unwrap());
        assert!(!counts_after(Duration::ZERO));
    }
}
