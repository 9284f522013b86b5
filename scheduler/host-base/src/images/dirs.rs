//! The directories of images on this host. `local.rs` decides what they hold.
//!
//! Each image has its contents as hard links into one pool, so equal contents lie on the disk once,
//! and removing an image never takes a file from another.
//!
//! An image is used before it is synced. After a crash of the machine its files may be damaged, so
//! an image without the mark [`Mark::Synced`] is valid only in the boot that made it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tidepool_fs::erofs::ContentName;
use tidepool_proto::TreeId;

use crate::disks::trash::{Trash, remove_tree};
use crate::error::{Context, Result};
use crate::state::boot::read_boot_id;
use crate::state::state_dir::StagingDir;

/// Begins the name of a directory into which an import unpacks.
const IMPORT_PREFIX: &str = "import-";
/// Begins the name of an image's directory before it is placed, and after it is withdrawn.
const FETCH_PREFIX: &str = "fetch-";
/// The file with the id of the boot that made an image, or that last checked the pool.
const BOOT: &str = "boot";
/// An empty file that was changed at the last use of an image.
const USED: &str = "used";

/// The ways to keep an image on a host, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageForm {
    /// As `Shared`, but a sandbox starts before the contents have arrived.
    Lazy,
    /// An EROFS with the metadata. Equal contents lie on the host once.
    Shared,
    /// As `Whole`, but a server shows it while its contents arrive.
    Served,
    /// An EROFS with all contents.
    Whole,
    /// A directory. Its inode numbers differ between hosts.
    Unpacked,
}

impl ImageForm {
    /// Returns whether a sandbox starts before the contents have arrived.
    pub fn is_lazy(self) -> bool {
        matches!(self, Self::Lazy | Self::Served)
    }
}

/// A step that an image has reached, kept as an empty file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mark {
    /// All its contents are there.
    Complete,
    /// It is complete and survives a crash of the machine.
    Synced,
    /// No sandbox uses it, so a new daemon need not serve its missing contents.
    Closed,
}

impl Mark {
    fn file_name(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Synced => "synced",
            Self::Closed => "closed",
        }
    }
}

/// The directory of one image in one form.
#[derive(Debug, Clone)]
pub(crate) struct ImageDir(pub(crate) PathBuf);

impl ImageDir {
    pub(crate) fn erofs(&self) -> PathBuf {
        self.0.join("image.erofs")
    }

    pub(crate) fn is_served(&self) -> bool {
        self.0.extension().is_some_and(|form| form == "served")
    }

    /// The root of an unpacked image.
    pub(crate) fn rootfs(&self) -> PathBuf {
        self.0.join("rootfs")
    }

    pub(crate) fn contents(&self) -> PathBuf {
        self.0.join("contents")
    }

    pub(crate) fn content(&self, name: &ContentName) -> PathBuf {
        self.contents().join(name.to_string())
    }

    pub(crate) fn has(&self, mark: Mark) -> bool {
        self.is_of_release() || self.0.join(mark.file_name()).exists()
    }

    /// Older releases named a directory by its tree alone, once it was unpacked and synced.
    fn is_of_release(&self) -> bool {
        let name = self.0.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.parse::<TreeId>().is_ok())
    }

    pub(crate) fn mark(&self, mark: Mark) -> Result<()> {
        let path = self.0.join(mark.file_name());
        fs::write(&path, "").context(format!("writing {}", path.display()))
    }

    pub(crate) fn unmark(&self, mark: Mark) -> Result<()> {
        let path = self.0.join(mark.file_name());
        match fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.context(format!("removing {}", path.display())),
        }
    }

    /// Keeps the time of a use for the next daemon.
    pub(crate) fn note_use(&self) {
        let file = File::create(self.0.join(USED));
        if let Err(e) = file.and_then(|file| file.set_modified(SystemTime::now())) {
            tracing::debug!(image = %self.0.display(), error = %e, "cannot note an image's use");
        }
    }

    /// Returns the time since the last use, or else since the last change. In doubt it is zero.
    pub(crate) fn read_age(&self) -> Duration {
        let meta = fs::metadata(self.0.join(USED)).or_else(|_| fs::metadata(&self.0));
        let time = meta.and_then(|meta| meta.modified()).ok();
        time.and_then(|time| time.elapsed().ok())
            .unwrap_or_default()
    }

    /// Syncs a complete image on a thread of its own. That takes long on a busy disk.
    pub(crate) fn sync_later(&self) {
        // Opened now: by the end of the sync, the path may belong to a new copy of the image.
        let dir = File::open(&self.0);
        let sync = move || -> io::Result<()> {
            let (dir, flags) = (dir?, OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC);
            rustix::fs::syncfs(&dir)?;
            rustix::fs::openat(&dir, Mark::Synced.file_name(), flags, Mode::RUSR)?;
            Ok(())
        };
        std::thread::spawn(move || {
            if let Err(e) = sync() {
                tracing::debug!(error = %e, "cannot sync an image, a reboot will drop it");
            }
        });
    }

    /// Makes a file that has no name until [`ImageDirs::add_content`] gives it one.
    pub(crate) fn create_unnamed(&self, len: u64) -> io::Result<File> {
        let mut options = File::options();
        options
            .write(true)
            .mode(0o400)
            .custom_flags(libc::O_TMPFILE);
        let file = options.open(self.contents())?;
        file.set_len(len).map(|()| file)
    }
}

/// The directory of all images, and the pool of their contents.
#[derive(Debug, Clone)]
pub(crate) struct ImageDirs {
    images: PathBuf,
    pool: PathBuf,
    boot_id: String,
}

impl ImageDirs {
    /// Opens the directories, and removes what an earlier daemon or boot left unfinished.
    pub(crate) fn open(images: PathBuf, trash: &Trash) -> Result<Self> {
        let dirs = Self {
            pool: images.with_file_name("contents"),
            boot_id: read_boot_id().unwrap_or_default(),
            images,
        };
        let mut has_removed = false;
        for name in dirs.list_names()? {
            let dir = ImageDir(dirs.images.join(&name));
            let is_valid = dir.has(Mark::Synced) || dirs.is_of_this_boot(&dir.0);
            if name.starts_with(IMPORT_PREFIX) {
                trash.discard(&dir.0)?;
            } else if name.starts_with(FETCH_PREFIX) || parse_name(&name).is_some() && !is_valid {
                // Not later: its links would keep doubtful contents in the pool.
                remove_tree(&dir.0)?;
                has_removed = true;
            }
        }
        if dirs.pool.exists() && (has_removed || !dirs.is_of_this_boot(&dirs.pool)) {
            dirs.sweep_pool()?;
        }
        // This fails on a full disk, where the daemon still has to start.
        let made = fs::create_dir_all(&dirs.pool);
        if let Err(e) = made.and_then(|()| fs::write(dirs.pool.join(BOOT), &dirs.boot_id)) {
            tracing::warn!(error = %e, "cannot prepare the pool of image contents");
        }
        Ok(dirs)
    }

    fn is_of_this_boot(&self, dir: &Path) -> bool {
        fs::read_to_string(dir.join(BOOT)).is_ok_and(|id| id == self.boot_id)
    }

    fn list_names(&self) -> Result<Vec<String>> {
        let read = || -> io::Result<Vec<String>> {
            let entries = fs::read_dir(&self.images)?;
            let names = entries.map(|e| Ok(e?.file_name().to_string_lossy().into_owned()));
            names.collect()
        };
        read().context(format!("reading {}", self.images.display()))
    }

    /// Lists the images in all forms.
    pub(crate) fn list(&self) -> Result<Vec<(TreeId, ImageDir)>> {
        let names = self.list_names()?.into_iter();
        let parse = |name: String| Some((parse_name(&name)?, ImageDir(self.images.join(name))));
        Ok(names.filter_map(parse).collect())
    }

    /// Names the directory of an image, which may be absent.
    pub(crate) fn locate(&self, tree: TreeId, form: ImageForm) -> ImageDir {
        let of_release = self.images.join(tree.to_string());
        let whole = of_release.with_extension("whole");
        ImageDir(match form {
            ImageForm::Lazy | ImageForm::Shared => of_release.with_extension("shared"),
            ImageForm::Served if !whole.exists() => of_release.with_extension("served"),
            ImageForm::Served | ImageForm::Whole => whole,
            ImageForm::Unpacked if of_release.exists() => of_release,
            ImageForm::Unpacked => of_release.with_extension("unpacked"),
        })
    }

    pub(crate) fn stage_import(&self) -> Result<StagingDir> {
        StagingDir::create(&self.images, IMPORT_PREFIX)
    }

    /// Makes an empty image under a temporary name.
    pub(crate) fn stage(&self) -> Result<(StagingDir, ImageDir)> {
        let staged = StagingDir::create(&self.images, FETCH_PREFIX)?;
        let dir = ImageDir(staged.path().to_owned());
        let made = fs::create_dir(dir.contents());
        let made = made.and_then(|()| fs::write(dir.0.join(BOOT), &self.boot_id));
        made.context(format!("preparing {}", dir.0.display()))?;
        Ok((staged, dir))
    }

    /// Moves a staged image to its place, unless it is there already.
    pub(crate) fn place(&self, staged: StagingDir, place: &ImageDir) -> Result<()> {
        match fs::rename(staged.path(), &place.0) {
            Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            renamed => renamed.context("placing the image"),
        }
    }

    /// Deletes an image, and those of its contents that no other image has.
    pub(crate) fn remove(&self, dir: &ImageDir) -> Result<()> {
        let staged = StagingDir::create(&self.images, FETCH_PREFIX)?;
        fs::rename(&dir.0, staged.path()).context(format!("removing {}", dir.0.display()))?;
        // After a crash of the machine, a half deleted image must not have its old name.
        let synced = File::open(&self.images).and_then(|images| images.sync_all());
        synced.context("syncing the directory of images")?;
        let contents = fs::read_dir(ImageDir(staged.path().into()).contents());
        for content in contents.into_iter().flatten().flatten() {
            let shared = self.pool.join(content.file_name());
            let _ = fs::remove_file(content.path());
            if fs::metadata(&shared).is_ok_and(|meta| meta.nlink() == 1) {
                let _ = fs::remove_file(shared);
            }
        }
        Ok(())
    }

    pub(crate) fn has_content(&self, name: &ContentName) -> bool {
        self.pool.join(name.to_string()).exists()
    }

    /// Returns whether an image has a content, after taking it from the pool if it is there.
    pub(crate) fn share_content(&self, dir: &ImageDir, name: &ContentName) -> bool {
        let own = dir.content(name);
        fs::hard_link(self.pool.join(name.to_string()), &own).is_ok() || own.exists()
    }

    /// Gives a whole content to an image and to the pool.
    pub(crate) fn add_content(
        &self,
        dir: &ImageDir,
        name: &ContentName,
        file: &File,
    ) -> io::Result<()> {
        let link = |to: PathBuf| rustix::fs::linkat(file, "", CWD, to, AtFlags::EMPTY_PATH);
        match link(dir.content(name)) {
            Err(rustix::io::Errno::EXIST) => return Ok(()),
            linked => linked?,
        }
        // The pool only saves space.
        let _ = link(self.pool.join(name.to_string()));
        Ok(())
    }

    /// Moves a whole content from an import to an image and to the pool.
    pub(crate) fn move_content(
        &self,
        dir: &ImageDir,
        name: &ContentName,
        file: &Path,
    ) -> io::Result<()> {
        let own = dir.content(name);
        fs::rename(file, &own)?;
        let _ = fs::hard_link(own, self.pool.join(name.to_string()));
        Ok(())
    }

    /// Deletes the contents that no image has.
    fn sweep_pool(&self) -> Result<()> {
        let sweep = || -> io::Result<()> {
            for entry in fs::read_dir(&self.pool)? {
                let entry = entry?;
                if entry.metadata()?.nlink() == 1 && entry.file_name() != BOOT {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        sweep().context(format!("sweeping {}", self.pool.display()))
    }
}

fn parse_name(name: &str) -> Option<TreeId> {
    name.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_drops_unsynced_images_with_their_contents_only() {
        let root = tempfile::tempdir_in("/var/tmp").unwrap();
        let images = root.path().join("images");
        let of_release = images.join(TreeId([3; 32]).to_string());
        fs::create_dir_all(&of_release).unwrap();
        let trash = Trash::open(root.path().join("trash")).unwrap();
        let mut dirs = ImageDirs::open(images.clone(), &trash).unwrap();
        let name = |digit: u8| ContentName::parse(&[digit; 40]).unwrap();
        let make = |dirs: &ImageDirs, tree: u8, digit: u8| {
            let place = dirs.locate(TreeId([tree; 32]), ImageForm::Lazy);
            dirs.place(dirs.stage().unwrap().0, &place).unwrap();
            let file = place.create_unnamed(1).unwrap();
            dirs.add_content(&place, &name(digit), &file).unwrap();
            place
        };
        let current = make(&dirs, 0, b'0');
        dirs.boot_id = "an earlier boot".into();
        let (synced, unsynced) = (make(&dirs, 1, b'1'), make(&dirs, 2, b'2'));
        fs::write(synced.0.join(Mark::Synced.file_name()), "").unwrap();
        fs::write(dirs.pool.join(BOOT), &dirs.boot_id).unwrap();

        let dirs = ImageDirs::open(images, &trash).unwrap();
        assert!(current.0.exists() && synced.0.exists() && of_release.exists());
        assert!(!unsynced.0.exists());
        assert!(dirs.share_content(&current, &name(b'1')));
        assert!(!dirs.share_content(&current, &name(b'2')));
    }
}
