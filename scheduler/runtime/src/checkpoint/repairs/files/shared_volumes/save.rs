//! Saves the mounted volumes of a frozen group, and refuses those that no restore could bring back.

use super::{FILE, SavedFile, SavedMount, SavedVolumes, TemporaryName, copy_data, name_content};
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, open_inside, own_link};
use crate::checkpoint::repairs::files::file_metadata::FileMetadata;
use crate::checkpoint::repairs::files::volume_files::{LostFile, MountedVolumes, VolumeMount};
use crate::config::is_plain_path;
use crate::resources::id_range::IdRange;
use rustix::fs::{AtFlags, FileType, OFlags, StatxFlags};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;

/// The limit of one lost file, as CRIU has it for the other removed files.
const MAX_LOST_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 512;

/// A frozen member of a group.
pub(crate) struct VolumeUser {
    pub(crate) service: String,
    pub(crate) pids: Vec<i32>,
    pub(crate) ids: IdRange,
}

/// `files` is the host's directory with the files of the group.
pub(crate) fn find_volumes(user: &VolumeUser, files: &Path) -> io::Result<MountedVolumes> {
    MountedVolumes::find(&FrozenSandbox::read(&user.pids)?, files)
}

/// Writes into `dir`. A member without mounted volumes is `None`.
pub(crate) fn save_volumes(
    users: &[Option<VolumeUser>],
    files: &Path,
    dir: &Path,
) -> io::Result<()> {
    let mut saver = Saver {
        files,
        dir,
        saved: SavedVolumes::default(),
        others: BTreeMap::new(),
    };
    for user in users {
        let mut mounts = Vec::new();
        if let Some(user) = user {
            let name_service = |e| io::Error::other(format!("service {}: {e}", user.service));
            mounts = saver.add_member(user).map_err(name_service)?;
        }
        saver.saved.mounts.push(mounts);
    }
    fs::write(dir.join(FILE), serde_json::to_vec(&saver.saved)?)
}

struct Saver<'a> {
    files: &'a Path,
    dir: &'a Path,
    saved: SavedVolumes,
    /// The services that hold the lost files which CRIU keeps, by the inodes of these.
    others: BTreeMap<u64, String>,
}

impl Saver<'_> {
    fn add_member(&mut self, user: &VolumeUser) -> io::Result<Vec<SavedMount>> {
        let sandbox = FrozenSandbox::read(&user.pids)?;
        let (found, mut mounts) = (MountedVolumes::find(&sandbox, self.files)?, Vec::new());
        for mount in &found.mounts {
            let name_mount = |e| io::Error::other(format!("its mount {:?}: {e}", mount.point));
            mounts.push(
                self.add_mount(&sandbox, mount, user.ids)
                    .map_err(name_mount)?,
            );
        }
        for file in &found.lost {
            let (mount, source) = (&found.mounts[file.mount], &mounts[file.mount].source);
            self.add_lost_file(file, mount, source, user).map_err(|e| {
                let (holder, point) = (sandbox.describe_process(file.pid), &mount.point);
                let text =
                    format!("{holder} holds a file that has lost its name in {point:?}: {e}");
                io::Error::other(text)
            })?;
        }
        Ok(mounts)
    }

    fn add_mount(
        &mut self,
        sandbox: &FrozenSandbox,
        mount: &VolumeMount,
        ids: IdRange,
    ) -> io::Result<SavedMount> {
        let mut source = mount.source.clone();
        if mount.has_lost_source {
            let top = open_inside(&sandbox.root, &mount.point, OFlags::PATH)?;
            let seen = rustix::fs::statx(&top, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?;
            if seen.stx_mnt_id != mount.id {
                return Err(io::Error::other(
                    "it has lost its source, and another hides it",
                ));
            }
            source = PathBuf::from_iter(mount.source.iter().take(2));
            source.push(format!(".tidepool-source-{}", mount.id));
            self.add_name(
                &own_link(&top),
                source.clone(),
                Some(mount.source.clone()),
                ids,
            )?;
        }
        let is_usable = |path: &Path| is_plain_path(path) && path.to_str().is_some();
        if !is_usable(&self.files.join(&source)) || !is_usable(&mount.point) {
            return Err(io::Error::other(
                "it has moved to a path that is longer than 1024 bytes or no UTF-8",
            ));
        }
        Ok(SavedMount {
            source,
            point: mount.point.clone(),
            is_read_only: mount.is_read_only,
        })
    }

    fn add_lost_file(
        &mut self,
        file: &LostFile,
        mount: &VolumeMount,
        source: &Path,
        user: &VolumeUser,
    ) -> io::Result<()> {
        if file.is_made_by_host() {
            let Some(name) = file.name_stand_in(mount) else {
                return Ok(());
            };
            let last_path = file.below.as_ref().map(|below| source.join(below));
            return self.add_name(&file.link, source.join(name), last_path, user.ids);
        }
        // CRIU makes such a file again for each member, through the member's own mount.
        let first = (self.others.entry(file.status.st_ino)).or_insert(user.service.clone());
        if mount.is_read_only || file.status.st_nlink > 0 || *first != user.service {
            let text = "it is a moved directory or a special file; restart the process";
            return Err(io::Error::other(text));
        }
        Ok(())
    }

    /// Adds a temporary name for the file to which `link` leads.
    fn add_name(
        &mut self,
        link: &Path,
        path: PathBuf,
        last_path: Option<PathBuf>,
        ids: IdRange,
    ) -> io::Result<()> {
        let status = rustix::fs::stat(link)?;
        let (inode, metadata) = (status.st_ino, FileMetadata::new(&status, ids));
        self.saved.names.push(TemporaryName {
            path,
            inode,
            last_path: last_path.map(PathBuf::into_os_string),
        });
        if self.saved.files.contains_key(&inode) {
            return Ok(());
        }
        let file = match FileType::from_raw_mode(status.st_mode) {
            FileType::Directory => SavedFile::Dir(metadata),
            _ if status.st_nlink > 0 => SavedFile::SameAs(self.find_name(inode)?.into()),
            FileType::RegularFile if status.st_blocks as u64 * BLOCK_BYTES <= MAX_LOST_BYTES => {
                let copy = File::create(self.dir.join(name_content(inode)))?;
                copy_data(&File::open(link)?, &copy)?;
                SavedFile::Content(metadata)
            }
            _ => return Err(io::Error::other("it is a special file, or has over 1 GiB")),
        };
        self.saved.files.insert(inode, file);
        Ok(())
    }

    fn find_name(&self, inode: u64) -> io::Result<PathBuf> {
        let mut dirs = vec![PathBuf::from(VOLUMES_DIR)];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(self.files.join(&dir))? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    dirs.push(dir.join(entry.file_name()));
                } else if entry.ino() == inode {
                    return Ok(dir.join(entry.file_name()));
                }
            }
        }
        Err(io::Error::other("its other names lie in no volume"))
    }
}
