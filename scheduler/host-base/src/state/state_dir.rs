//! The state directory, which one daemon locks. `daemon/startup.rs` opens it.
//!
//! Sandbox images need id-mapped mounts. If the directory is not on ext4, they lie in an
//! [`ImageVolume`].

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};

use crate::error::{Context, HostError, Result};
use crate::state::image_volume::{ImageVolume, is_ext4};
use crate::state::layout;
use crate::state::limits::read_available_bytes;

/// How long a starting daemon waits for the lock, and the pause between its attempts.
const LOCK_TIME: Duration = Duration::from_secs(5);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// Space kept aside, so that a daemon can start and remove sandboxes after they filled the disk.
const BALLAST: u64 = 96 << 20;

/// The paths of a host's state, locked as long as this lives.
#[derive(Debug)]
pub struct StateDir {
    root: PathBuf,
    /// The parent of [`Self::images`], always on ext4.
    fs: PathBuf,
    /// Images have a file system of their own, and so their own free space.
    pub(crate) has_image_volume: bool,
    dumps: PathBuf,
    /// A warning for the user, if the disk is full or the volume of images cannot grow.
    pub note: Option<String>,
    /// An older release left this state.
    pub needs_upgrade: bool,
    _lock: File,
}

impl StateDir {
    /// Opens and locks the state directory at `root`, and makes it if it is absent.
    ///
    /// # Errors
    /// Conflict if another daemon has locked it; failed if it cannot be made or mounted.
    pub fn open(root: &Path, image_gib: Option<u64>, dump_base: &Path) -> Result<Self> {
        fs::create_dir_all(root).context(format!("making {}", root.display()))?;
        // Files of sandboxes may be setuid, so other users of this host must not reach them.
        fs::set_permissions(root, fs::Permissions::from_mode(0o700))
            .context(format!("closing {} to other users", root.display()))?;
        let root = fs::canonicalize(root).context(format!("resolving {}", root.display()))?;
        if root
            .to_str()
            .is_none_or(|s| s.contains([',', ':', '\\', '\n']))
        {
            return Err(HostError::invalid(format!(
                "{}: an overlay's path may not hold a comma, a colon or a backslash",
                root.display()
            )));
        }
        let lock = lock_directory(&root)?;
        let full = adjust_ballast(&root)?;
        // Every release makes `fs` at its first start.
        if !root
            .join("fs")
            .try_exists()
            .context("looking for older state")?
        {
            layout::mark_present(&root)?;
        }
        let needs_upgrade = layout::needs_upgrade(&root)?;
        let has_image_volume = !is_ext4(&root)?;
        let mut fs_dir = root.join("fs");
        let mut note = None;
        if has_image_volume {
            let volume = ImageVolume::mount(&root, image_gib)?;
            // An older release may have kept more than images there.
            let refusal = volume.grow(!needs_upgrade)?;
            note = refusal.map(|e| format!("images get more space only after a reboot: {e}"));
            fs_dir = volume.mount_point;
        }
        if full {
            note = Some(format!(
                "{} is full: what was kept aside is used; make room and start again",
                root.display()
            ));
        }
        for path in [fs_dir.join("images"), root.join("sandboxes")] {
            fs::create_dir_all(&path).context(format!("making {}", path.display()))?;
        }
        // All daemons of a machine share `dump_base`, so the name includes a hash of `root`.
        let tag = blake3::hash(root.as_os_str().as_encoded_bytes()).to_hex();
        let dumps = dump_base.join(format!("tidepool-{}", &tag[..12]));
        Ok(Self {
            root,
            fs: fs_dir,
            has_image_volume,
            dumps,
            note,
            needs_upgrade,
            _lock: lock,
        })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    /// The directory of chunks that came from the store.
    pub fn chunks(&self) -> PathBuf {
        self.root.join("chunks")
    }

    pub fn run(&self) -> PathBuf {
        self.root.join("run")
    }

    pub fn images(&self) -> PathBuf {
        self.fs.join("images")
    }

    pub fn sandboxes(&self) -> PathBuf {
        self.root.join("sandboxes")
    }

    /// The directory of disks that restores have replaced. It is on the file system of sandboxes.
    pub fn replaced(&self) -> PathBuf {
        self.root.join("replaced")
    }

    /// The directory of removed files. It is on the file system of sandboxes.
    pub fn trash(&self) -> PathBuf {
        self.root.join("trash")
    }

    /// The directory for process images.
    pub fn dumps(&self) -> PathBuf {
        self.dumps.clone()
    }
}

/// Locks the state directory. Waits a little for it: a child that a killed daemon has just forked
/// holds the lock until it runs its program.
fn lock_directory(root: &Path) -> Result<File> {
    let lock = File::create(root.join("host.lock")).context("making the lock file")?;
    let deadline = Instant::now() + LOCK_TIME;
    while flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        if Instant::now() >= deadline {
            let text = format!("another tidepool-host holds {}", root.display());
            return Err(HostError::conflict(text));
        }
        std::thread::sleep(LOCK_PAUSE);
    }
    Ok(lock)
}

/// Sets space aside, or frees it if the disk is full. Returns whether the disk is full.
fn adjust_ballast(root: &Path) -> Result<bool> {
    let path = root.join("ballast");
    let free = read_available_bytes(root)?;
    let have = fs::metadata(&path).map_or(0, |m| m.len());
    if free < BALLAST / 2 {
        let gave = fs::remove_file(&path).is_ok();
        tracing::warn!(free, gave, "the disk is full");
        return Ok(true);
    }
    if have < BALLAST && free > 3 * BALLAST {
        let file = File::create(&path).context(format!("making {}", path.display()))?;
        // Nothing depends on the ballast, so a file system without `fallocate` is fine.
        if let Err(e) = fallocate(&file, FallocateFlags::empty(), 0, BALLAST) {
            tracing::debug!(error = %e, "no space could be set aside");
        }
    }
    Ok(false)
}

/// A directory for files on their way to their place. Dropping it removes what was not moved away.
///
/// A starting daemon removes those that an earlier one left.
#[derive(Debug)]
pub struct StagingDir(PathBuf);

impl StagingDir {
    /// Makes a new directory in `parent`. The new name begins with `prefix`.
    pub fn create(parent: &Path, prefix: &str) -> Result<Self> {
        let tag = hex::encode(rand::random::<[u8; 8]>());
        let path = parent.join(format!("{prefix}{tag}"));
        fs::create_dir(&path).context(format!("making {}", path.display()))?;
        Ok(Self(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if let Err(e) = crate::disks::trash::remove_tree(&self.0) {
            tracing::warn!(path = %self.0.display(), error = %e, "cannot remove staged files");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_of_a_killed_daemons_child_is_awaited() {
        let dir = tempfile::tempdir().expect("a directory");
        let inherited = lock_directory(dir.path()).expect("free");
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(inherited);
        });
        let _held = lock_directory(dir.path()).expect("free again");
        lock_directory(dir.path()).expect_err("held");
    }
}
