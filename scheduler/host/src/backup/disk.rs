//! Keeps backups off the host's own disk while the disk of their directory is not mounted.
//!
//! An unmounted disk leaves an ordinary directory. So the host keeps a note for each directory with
//! backups, which names the mount point that it was under. All functions block.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use tidepool_proto::ErrorKind;

use crate::error::{Context, HostError, Result};
use crate::state::synced_file::write_synced;

pub(super) struct BackupDisk {
    directory: PathBuf,
    notes: PathBuf,
    note: PathBuf,
}

impl BackupDisk {
    pub(super) fn new(state: &Path, directory: &Path) -> Self {
        let directory = PathBuf::from_iter(directory.components());
        let name = blake3::hash(directory.as_os_str().as_encoded_bytes()).to_hex();
        let notes = state.join("backup-disks");
        Self {
            directory,
            note: notes.join(&name[..16]),
            notes,
        }
    }

    /// Notes that the directory has backups, and its mount point.
    pub(super) fn remember(&self) -> Result<()> {
        let real = self.resolve_links();
        let mount_point = real
            .ancestors()
            .find(|dir| is_mount_point(dir))
            .unwrap_or(Path::new("/"));
        // If the disk has just gone, its note must stay.
        self.check_mounted()?;
        if self.read_note()?.as_deref() == Some(mount_point) {
            return Ok(());
        }
        fs::create_dir_all(&self.notes).context(format!("making {}", self.notes.display()))?;
        write_synced(
            &self.note,
            mount_point.as_os_str().as_encoded_bytes(),
            0o600,
        )
    }

    /// Fails if the note or `/etc/fstab` puts the directory on a disk that is not mounted.
    pub(super) fn check_mounted(&self) -> Result<()> {
        let refuse = |mount_point: &Path, way_out: &str| {
            let text = format!(
                "the disk of {} is not mounted at {}; mount it, or {way_out} if it is gone for \
                 good",
                self.directory.display(),
                mount_point.display()
            );
            Err(HostError::new(ErrorKind::Unavailable, text))
        };
        if let Some(noted) = self.read_note()?.filter(|noted| !is_mount_point(noted)) {
            return refuse(&noted, &format!("delete {}", self.note.display()));
        }
        let (fstab, real) = (
            fs::read("/etc/fstab").unwrap_or_default(),
            self.resolve_links(),
        );
        let fstab = String::from_utf8_lossy(&fstab);
        let entries = fstab
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        for target in entries.filter_map(|line| line.split_whitespace().nth(1)) {
            let target = PathBuf::from(target.replace("\\040", " "));
            if real.starts_with(&target) && !is_mount_point(&target) {
                return refuse(&target, "remove it from /etc/fstab");
            }
        }
        Ok(())
    }

    /// Fails if the directory, which the caller has found empty, has had backups.
    pub(super) fn check_new(&self) -> Result<()> {
        if self.read_note()?.is_none() {
            return Ok(());
        }
        let text = format!(
            "the backups in {} have vanished; bring them back, or begin anew with `tidepool backup \
             create`",
            self.directory.display()
        );
        Err(HostError::new(ErrorKind::Unavailable, text))
    }

    fn read_note(&self) -> Result<Option<PathBuf>> {
        match fs::read(&self.note) {
            Ok(bytes) => Ok(Some(OsString::from_vec(bytes).into())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).context(format!("reading {}", self.note.display())),
        }
    }

    /// Resolves the links in the part of the directory's path that exists.
    fn resolve_links(&self) -> PathBuf {
        let resolve = |start: &Path| {
            let rest = self.directory.strip_prefix(start).ok()?;
            Some(PathBuf::from_iter(
                start.canonicalize().ok()?.iter().chain(rest),
            ))
        };
        self.directory
            .ancestors()
            .find_map(resolve)
            .unwrap_or_default()
    }
}

/// The root counts also in a chroot. The call triggers an automount.
fn is_mount_point(path: &Path) -> bool {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::TYPE);
    path == Path::new("/")
        || found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
