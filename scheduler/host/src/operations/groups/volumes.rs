//! Finds the first files of a new group's own volumes: those of the request, or a directory of an
//! image. `attach.rs` puts them into the group's first upper.

use std::collections::BTreeMap;
use std::path::PathBuf;

use tidepool_fs::images::{ImportLimits, import};
use tidepool_fs::subtree::{MountPoint, Subtree, SubtreeError, TreeAccess};
use tidepool_proto::api::{ImageInfo, ImageKind};
use tidepool_scheduler_core::groups::GroupSpec;
use tidepool_scheduler_core::groups::volumes::{VOLUMES_DIR, lies_in_root, list_mounts};

use crate::clock::now_ms;
use crate::error::{Context, HostError, Result, chain};
use crate::state::state_dir::StagingDir;

/// The most entries of one archive.
const MAX_ENTRIES: u64 = 200_000;
const EMPTY_MODE: u32 = 0o755;

/// The first content of a volume, from the request.
pub(crate) enum FirstFiles {
    Archive(bytes::Bytes),
    /// The client has uploaded it before.
    Context(Box<ImageInfo>),
}

impl FirstFiles {
    pub(crate) fn count_bytes(&self) -> u64 {
        match self {
            Self::Archive(tar) => tar.len() as u64,
            Self::Context(image) => image.bytes,
        }
    }
}

/// The volumes that the services of a group mount.
pub(crate) struct OwnVolumes {
    pub(crate) plan: GroupSpec,
    /// By the names of their volumes.
    pub(crate) archives: BTreeMap<String, FirstFiles>,
    /// Archives are unpacked here for a moment.
    pub(crate) staging_dir: PathBuf,
    /// The most bytes that one archive may unpack to.
    pub(crate) max_bytes: u64,
}

impl OwnVolumes {
    pub(crate) fn list_names(&self) -> Vec<&str> {
        let names = self.plan.group.volumes.iter().map(|own| own.name.as_str());
        names
            .filter(|name| !lies_in_root(&self.plan.group, name))
            .collect()
    }

    /// Lists the hidden images that hold uploaded files.
    pub(crate) fn list_contexts(&self) -> impl Iterator<Item = &ImageInfo> {
        self.archives.values().filter_map(|files| match files {
            FirstFiles::Context(image) => Some(&**image),
            FirstFiles::Archive(_) => None,
        })
    }

    /// Returns the place and the files of each volume. Blocks.
    pub(crate) fn load(&self, access: &mut TreeAccess<'_>) -> Result<Vec<(MountPoint, Subtree)>> {
        let mut dirs = Vec::new();
        for name in self.list_names() {
            let files = match self.archives.get(name) {
                Some(FirstFiles::Archive(tar)) => self.unpack_archive(tar, access),
                Some(FirstFiles::Context(image)) => {
                    Subtree::load(access.source, image.tree).map_err(HostError::from)
                }
                None => self.find_in_images(name, access),
            };
            let files = files.context(format!("filling the volume {name}"))?;
            dirs.push((MountPoint::beside_roots(&[VOLUMES_DIR, name]), files));
        }
        Ok(dirs)
    }

    fn unpack_archive(&self, tar: &[u8], access: &mut TreeAccess<'_>) -> Result<Subtree> {
        let staged = StagingDir::create(&self.staging_dir, "archive.")?;
        let file = staged.path().join("volume.tar");
        std::fs::write(&file, tar).context("writing an archive")?;
        let limits = ImportLimits {
            entries: MAX_ENTRIES,
            bytes: self.max_bytes,
        };
        let dir = staged.path().join("files");
        let kind = Some(ImageKind::Tar);
        let unpacked = import(
            &file,
            kind,
            &dir,
            access.key,
            limits,
            access.sink,
            &mut |_, _, _| {},
        );
        let unpacked = unpacked.map_err(|e| HostError::invalid(chain(&e)))?;
        Ok(Subtree::of_root(&unpacked.index.root_node())?)
    }

    /// Takes the first directory that has files, as Docker does. Without such a directory, the
    /// volume gets the owner and the mode of an empty directory.
    fn find_in_images(&self, volume: &str, access: &mut TreeAccess<'_>) -> Result<Subtree> {
        let mut found = Vec::new();
        for (position, mount) in list_mounts(&self.plan.group, volume) {
            if !mount.no_copy && mount.subpath.is_none() {
                match MountPoint::resolve(access.source, self.plan.images[position], &mount.target)
                {
                    Err(SubtreeError::Unfit { .. }) => {}
                    point => found.extend(point?.find_in_image().cloned()),
                }
            }
        }
        let chosen = found.iter().find(|dir| !dir.is_empty()).or(found.first());
        Ok(chosen
            .cloned()
            .unwrap_or_else(|| Subtree::new(EMPTY_MODE, now_ms())))
    }
}
