//! The disk of a build. Its consecutive commands stack their changes there, on one image.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use tidepool_proto::TreeId;
use tidepool_runtime::{Layers, SandboxName};

use crate::backend::BUILD_PREFIX;
use crate::container::host::ContainerHost;
use crate::disks::failures::{link_image_server, probe_disk};
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::trash::remove_tree;
use crate::error::{Context, Result};
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

pub(super) const HOSTNAME: &str = "tidepool-build";
/// The paths of all layers have to fit into the options of one mount.
const MAX_STACKED: usize = 32;

/// If the daemon dies, the next one removes it like a sandbox that the store does not know.
pub(super) struct Workspace {
    host: Arc<ContainerHost>,
    /// Also the name of its containers.
    pub(super) name: SandboxName,
    dir: Arc<SandboxDir>,
    image: ImageInUse,
    /// The changes of its commands, the newest first.
    uppers: Vec<PathBuf>,
    /// The tree that its layers show, if that is known.
    pub(super) files: Option<TreeId>,
}

impl Workspace {
    pub(super) async fn create(
        host: &Arc<ContainerHost>,
        files: TreeId,
        limit: u64,
    ) -> Result<Self> {
        let name = format!("{BUILD_PREFIX}{:016x}", rand::random::<u64>());
        let workspace = Self {
            host: host.clone(),
            dir: Arc::new(SandboxDir(host.staging_dir.join(&name))),
            name: SandboxName::new(&name)?,
            image: host.images.local.open(files, &Reporter::silent()).await?,
            uppers: Vec::new(),
            files: Some(files),
        };
        host.disks.create_disk(&workspace.dir, limit).await?;
        link_image_server(&workspace.dir.0, "", workspace.image.server.as_deref())?;
        host.disks.add_build(&workspace.dir);
        Ok(workspace)
    }

    pub(super) fn can_run_on(&self, files: TreeId) -> bool {
        self.files == Some(files) && self.uppers.len() < MAX_STACKED
    }

    /// The directory for files that last until the next command.
    pub(super) fn scratch(&self) -> PathBuf {
        self.dir.disk().root().join("scratch")
    }

    /// Returns the layers for the next command.
    pub(super) fn add_layer(&mut self) -> Result<Layers> {
        self.files = None;
        remove_tree(&self.scratch()).context("removing the mounts of the last command")?;
        let layers = Layers {
            lower: self
                .uppers
                .iter()
                .chain([&self.image.lower])
                .cloned()
                .collect(),
            contents: self.image.contents.clone(),
            upper: self
                .dir
                .disk()
                .root()
                .join(format!("upper-{}", self.uppers.len())),
            work: self.scratch().join("work"),
            merged: self.dir.merged(),
        };
        for dir in [&layers.upper, &layers.work] {
            let mode = fs::Permissions::from_mode(0o755);
            let made = fs::create_dir_all(dir).and_then(|()| fs::set_permissions(dir, mode));
            made.context("making a directory on the build's disk")?;
        }
        self.uppers.insert(0, layers.upper.clone());
        Ok(layers)
    }

    /// Fails if its disk has lost writes, or a read of its image has found no room.
    pub(super) fn probe(&self) -> Result<()> {
        self.image.check_reads()?;
        probe_disk(&self.dir.0, "the build")
    }

    pub(super) fn count_used_bytes(&self) -> Result<u64> {
        let usage = self
            .dir
            .disk()
            .read_usage()
            .context("reading the use of the build's disk")?;
        Ok(usage.map_or(0, |usage| usage.used))
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if let Err(error) = self.dir.discard(&self.host.disks.trash) {
            tracing::warn!(name = %self.name, %error, "cannot remove the disk of a build");
        }
    }
}

/// Takes the files that every container gets out of an upper. No process may use it any more.
pub(super) fn remove_network_files(upper: &Path) -> io::Result<()> {
    let etc = upper.join("etc");
    // A link there could lead to files of the host.
    if !etc.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    let own_name = format!("{HOSTNAME}\n").into_bytes();
    for name in ["hostname", "hosts", "resolv.conf"] {
        let path = etc.join(name);
        let is_unwanted = match path.symlink_metadata() {
            Ok(found) if name == "hostname" => {
                found.is_file()
                    && found.len() == own_name.len() as u64
                    && fs::read(&path)? == own_name
            }
            found => found.is_ok_and(|found| !found.is_dir()),
        };
        if is_unwanted {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
