//! The overlay of a container: its image below, and its upper on its own disk.

use tidepool_proto::TreeId;
use tidepool_runtime::{Layers, SandboxSpec};

use crate::container::host::ContainerHost;
use crate::disks::failures::link_image_server;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{Context, Result};
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

/// Fetches a container's image and makes the directories of its overlay. Keep the returned image
/// until the overlay is mounted.
pub(super) async fn prepare_layers(
    host: &ContainerHost,
    (dir, service): (&SandboxDir, Option<&str>),
    image: TreeId,
    spec: &SandboxSpec,
    report: &Reporter,
) -> Result<(Layers, ImageInUse)> {
    let image = host.images.local.open(image, report).await?;
    // In a restore, the disk exists already.
    let limit = spec.disk_bytes.unwrap_or(host.limits.disk_bytes);
    host.disks.create_disk(dir, limit).await?;
    link_image_server(&dir.0, service.unwrap_or(""), image.server.as_deref())?;
    let mut work = dir.disk().root().join("work");
    work.extend(service);
    let layers = Layers {
        lower: vec![image.lower.clone()],
        contents: image.contents.clone(),
        upper: dir.locate_upper(service),
        work,
        merged: dir.locate_root(service),
    };
    for path in [&layers.upper, &layers.work, &layers.merged] {
        std::fs::create_dir_all(path).context(format!("making {}", path.display()))?;
    }
    Ok((layers, image))
}
