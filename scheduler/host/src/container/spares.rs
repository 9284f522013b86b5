//! Containers that are made ahead during a series of like creations. `start.rs` takes them. See
//! `docs/design/36-spare-containers.md`.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::{Created, SandboxName, SandboxSpec, Shortcut, SpareContainer};

use crate::backend::Launch;
use crate::container::host::ContainerHost;
use crate::container::layers::prepare_layers;
use crate::disks::failures::probe_disk;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::Result;
use crate::images::local::ImageInUse;
use crate::progress::Reporter;

/// A spare waits for this long, and a creation counts for this long.
const LIFETIME: Duration = Duration::from_secs(20);
/// So many like creations are a series.
const SERIES: usize = 3;
const MAX_RECENT: usize = 64;
const MAX_SPARES: usize = 4;
/// The sandbox that has just started gets the CPUs for so long.
const HEAD_START: Duration = Duration::from_millis(100);

/// All that a sandbox must have in common with its spare.
#[derive(Clone, PartialEq)]
struct Kind {
    image: TreeId,
    spec: SandboxSpec,
}

impl Kind {
    fn of(image: TreeId, spec: &SandboxSpec) -> Option<Self> {
        spec.for_spare().map(|spec| Self { image, spec })
    }
}

#[derive(Default)]
struct RecentCreations(VecDeque<(Kind, Instant)>);

impl RecentCreations {
    /// Returns whether the creation belongs to a series.
    fn add(&mut self, kind: &Kind, now: Instant) -> bool {
        self.0.retain(|(_, at)| now - *at < LIFETIME);
        self.0.push_front((kind.clone(), now));
        self.0.truncate(MAX_RECENT);
        self.0.iter().filter(|(other, _)| other == kind).count() >= SERIES
    }
}

/// Locked while its container is made or removed, since a sandbox may get the same names.
type Slot = Arc<tokio::sync::Mutex<Option<(SpareContainer, ImageInUse)>>>;

#[derive(Clone)]
struct Spare {
    kind: Kind,
    /// A creation has its id. No other gets it, even if that one fails.
    is_reserved: bool,
    slot: Slot,
}

#[derive(Default)]
pub(crate) struct SpareContainers {
    recent: Mutex<RecentCreations>,
    by_id: Mutex<HashMap<SandboxId, Spare>>,
    is_closed: AtomicBool,
}

impl SpareContainers {
    pub(super) fn reserve(&self, image: TreeId, spec: &SandboxSpec) -> Option<SandboxId> {
        let (kind, mut spares) = (Kind::of(image, spec)?, self.by_id.lock());
        let mut free = spares.iter_mut().filter(|(_, spare)| !spare.is_reserved);
        let (id, spare) = free.find(|(_, spare)| spare.kind == kind)?;
        spare.is_reserved = true;
        Some(*id)
    }

    /// Lists a new spare, unless there are enough.
    fn admit(&self, kind: &Kind, slot: &Slot) -> Option<SandboxId> {
        let mut spares = self.by_id.lock();
        let has_one = spares.values().any(|s| !s.is_reserved && s.kind == *kind);
        if has_one || spares.len() >= MAX_SPARES || self.is_closed.load(SeqCst) {
            return None;
        }
        let (id, kind, slot) = (SandboxId(rand::random()), kind.clone(), slot.clone());
        let is_reserved = false;
        spares.insert(
            id,
            Spare {
                kind,
                is_reserved,
                slot,
            },
        );
        Some(id)
    }
}

impl ContainerHost {
    /// Notes a new sandbox, and makes a spare for the next one if that is likely to come.
    pub(super) fn expect_more(self: &Arc<Self>, launch: &Launch<'_>) {
        if self.runtime.shortcuts().is_on(Shortcut::SpareContainers)
            && let Some(kind) = Kind::of(launch.image, launch.spec)
            && self.spares.recent.lock().add(&kind, Instant::now())
        {
            tokio::spawn(self.clone().keep_spare(kind));
        }
    }

    /// Completes the spare that was reserved for a sandbox. Otherwise its names are free afterwards.
    pub(super) async fn take_spare(&self, launch: &Launch<'_>) -> Result<Option<Created>> {
        let Some(Spare { kind, slot, .. }) = self.spares.by_id.lock().remove(&launch.id) else {
            return Ok(None);
        };
        if let Some((spare, _image)) = slot.lock().await.take()
            && Some(kind) == Kind::of(launch.image, launch.spec)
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
        tokio::time::sleep(LIFETIME).await;
        self.remove_unless_taken(id, &slot).await;
    }

    async fn create_spare(
        &self,
        id: SandboxId,
        kind: &Kind,
    ) -> Result<(SpareContainer, ImageInUse)> {
        let (name, dir) = self.name_spare(id)?;
        let (layers, image) =
            prepare_layers(self, &dir, kind.image, &kind.spec, &Reporter::silent()).await?;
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
