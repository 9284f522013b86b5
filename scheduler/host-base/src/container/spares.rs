//! Containers that are made ahead during a series of like creations. `member/` takes them. See
//! `docs/design/36-spare-containers.md`.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tidepool_runtime::{Created, SandboxName, Shortcut, SpareContainer};

use crate::backend::Launch;
use crate::container::host::ContainerHost;
use crate::container::layers::prepare_layers;
use crate::container::spare_list::{Kind, SERIES, Slot, Spare};
use crate::disks::failures::probe_disk;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;
use crate::images::local::ImageInUse;
use crate::progress::Reporter;
use crate::series::SERIES_TIME;

/// The sandbox that has just started gets the CPUs for so long.
const HEAD_START: Duration = Duration::from_millis(100);

impl ContainerHost {
    /// Notes a new sandbox, and makes a spare for the next one if that is likely to come.
    pub(super) fn expect_more(self: &Arc<Self>, launch: &Launch<'_>) {
        if self
            .runtime
            .resources()
            .shortcuts()
            .is_on(Shortcut::SpareContainers)
            && let Some(kind) = Kind::of(launch.image, launch.spec)
            && self
                .spares
                .recent
                .lock()
                .add(kind.clone(), Instant::now(), SERIES_TIME)
                >= SERIES
        {
            tasks::spawn(self.clone().keep_spare(kind));
        }
    }

    /// Completes the spare that was reserved for a sandbox. Otherwise its names are free afterwards.
    pub(super) async fn take_spare(&self, launch: &Launch<'_>) -> Result<Option<Created>> {
        let Some(Spare { kind, slot, .. }) = self.spares.by_id.lock().remove(&launch.id) else {
            return Ok(None);
        };
        if let Some((spare, image)) = slot.lock().await.take()
            && Some(kind) == Kind::of(launch.image, launch.spec)
            && image.check_reads().is_ok()
            && probe_disk(&launch.dir.0, "a spare container").is_ok()
        {
            match self
                .runtime
                .complete_spare(spare, launch.spec, &launch.init_key)
                .await
            {
                Ok(created) => return Ok(Some(created)),
                Err(e) => {
                    tracing::info!(error = %e, "cannot use a spare container, making another")
                }
            }
        }
        self.destroy_spare(launch.id).await.map(|()| None)
    }

    /// Removes all spares, and makes no more.
    pub(super) async fn close_spares(&self) {
        self.spares.is_closed.store(true, SeqCst);
        let spares = self.spares.by_id.lock().clone();
        for (id, spare) in spares {
            self.remove_unless_taken(id, &spare.slot).await;
        }
    }

    async fn keep_spare(self: Arc<Self>, kind: Kind) {
        tokio::time::sleep(HEAD_START).await;
        let slot = Slot::default();
        let mut making = slot.lock().await;
        let Some(id) = self.spares.admit(&kind, &slot) else {
            return;
        };
        match self.create_spare(id, &kind).await {
            Ok(spare) => *making = Some(spare),
            Err(e) => tracing::info!(error = %e, "cannot make a spare container"),
        }
        drop(making);
        tokio::time::sleep(SERIES_TIME).await;
        self.remove_unless_taken(id, &slot).await;
    }

    async fn create_spare(
        &self,
        id: SandboxId,
        kind: &Kind,
    ) -> Result<(SpareContainer, ImageInUse)> {
        let (name, dir) = self.name_spare(id)?;
        let (layers, image) = prepare_layers(
            self,
            (&dir, None),
            kind.image,
            &kind.spec,
            &Reporter::silent(),
        )
        .await?;
        let spare = self.runtime.create_spare(&name, &kind.spec, &layers);
        Ok((spare.await?, image))
    }

    async fn remove_unless_taken(&self, id: SandboxId, slot: &Slot) {
        let mut removing = slot.lock().await;
        if !self.spares.by_id.lock().contains_key(&id) {
            return;
        }
        let _spare = removing.take();
        if let Err(e) = self.destroy_spare(id).await {
            tracing::warn!(error = %e, "cannot remove a spare container");
        }
        self.spares.by_id.lock().remove(&id);
    }

    async fn destroy_spare(&self, id: SandboxId) -> Result<()> {
        let (name, dir) = self.name_spare(id)?;
        let mounts = dir.hold_mounts();
        self.runtime.destroy(&name).await?;
        dir.discard_held(&self.disks.trash, mounts)
    }

    /// Returns the names that the first instance of a sandbox has.
    fn name_spare(&self, id: SandboxId) -> Result<(SandboxName, SandboxDir)> {
        let id = id.to_string();
        Ok((
            SandboxName::new(&id)?,
            SandboxDir(self.staging_dir.join(id)),
        ))
    }
}
