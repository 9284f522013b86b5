//! Gives the mounted volumes of a new group their first content, for `start.rs`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tidepool_fs::NullSink;
use tidepool_fs::images::{ImportLimits, copy_found_dir, find_dir, import};
use tidepool_proto::api::ImageKind;
use tidepool_proto::tree::TreeNode;
use tidepool_scheduler_core::groups::GroupSpec;
use tidepool_scheduler_core::groups::volumes::{VOLUMES_DIR, lies_in_root, list_mounts};

use crate::backend::VolumeArchive;
use crate::error::{Context, HostError, Result, chain};
use crate::state::state_dir::StagingDir;
use crate::store::transfer::{Store, source_error};

/// The most entries of one archive. The group's disk limits their bytes.
const MAX_ENTRIES: u64 = 200_000;

pub(super) struct NewVolumes {
    pub(super) store: Store,
    pub(super) plan: GroupSpec,
    pub(super) archives: Vec<VolumeArchive>,
    /// The directory with the files of the group.
    pub(super) files: PathBuf,
    pub(super) staging_dir: PathBuf,
}

impl NewVolumes {
    /// Blocks.
    pub(super) fn fill(&self) -> Result<()> {
        let (group, top) = (&self.plan.group, self.files.join(VOLUMES_DIR));
        fs::create_dir_all(&self.files).context("making the files of a group")?;
        for name in group.volumes.iter().map(|volume| &volume.name) {
            if lies_in_root(group, name) {
                continue;
            }
            let dir = top.join(name);
            let made = fs::create_dir_all(&dir);
            made.and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o755)))
                .context(format!("making the volume {name}"))?;
            let filled = match self.archives.iter().find(|own| own.volume == *name) {
                Some(archive) => self.unpack_archive(&archive.tar, &dir),
                None => self.copy_from_image(name, &dir),
            };
            filled.context(format!("filling the volume {name}"))?;
        }
        Ok(())
    }

    fn unpack_archive(&self, tar: &[u8], dir: &Path) -> Result<()> {
        let staged = StagingDir::create(&self.staging_dir, "archive.")?;
        let file = staged.path().join("volume.tar");
        fs::write(&file, tar).context("writing an archive")?;
        let limits = ImportLimits {
            entries: MAX_ENTRIES,
            ..ImportLimits::default()
        };
        let (kind, key) = (Some(ImageKind::Tar), &self.store.key);
        let unpacked = import(
            &file,
            kind,
            dir,
            key,
            limits,
            &mut NullSink,
            &mut |_, _, _| {},
        );
        unpacked
            .map(drop)
            .map_err(|e| HostError::invalid(chain(&e)))
    }

    /// Copies the first directory that has files, as Docker does. Without one, the volume gets the
    /// owner and mode of an empty one.
    fn copy_from_image(&self, volume: &str, dir: &Path) -> Result<()> {
        let (mut source, mut found) = (self.store.fetcher(), Vec::new());
        for (position, mount) in list_mounts(&self.plan.group, volume) {
            if !mount.no_copy && mount.subpath.is_none() {
                let own = find_dir(self.plan.images[position], &mount.target, &mut source);
                found.extend(own.map_err(|e| source_error(&e))?);
            }
        }
        let has_files = |root: &&TreeNode| root.as_root().is_ok_and(|(_, files)| files.is_some());
        let Some(root) = found.iter().find(has_files).or(found.first()) else {
            return Ok(());
        };
        copy_found_dir(root, dir, &self.store.key, &mut source).map_err(HostError::caused_by)
    }
}
