//! The list of spare containers, and the decision to make another. `spares.rs` makes them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::{SandboxSpec, SpareContainer};

use crate::images::local::ImageInUse;
use crate::series::{MAX_AHEAD, RecentRequests};

/// So many like creations are a series.
pub(super) const SERIES: usize = 3;

/// All that a sandbox must have in common with its spare.
#[derive(Clone, PartialEq)]
pub(super) struct Kind {
    pub(super) image: TreeId,
    pub(super) spec: SandboxSpec,
}

impl Kind {
    pub(super) fn of(image: TreeId, spec: &SandboxSpec) -> Option<Self> {
        spec.for_spare().map(|spec| Self { image, spec })
    }
}

/// Locked while its container is made or removed, since a sandbox may get the same names.
pub(super) type Slot = Arc<tokio::sync::Mutex<Option<(SpareContainer, ImageInUse)>>>;

#[derive(Clone)]
pub(super) struct Spare {
    pub(super) kind: Kind,
    /// A creation has its id. No other gets it, even if that one fails.
    is_reserved: bool,
    pub(super) slot: Slot,
}

#[derive(Default)]
pub struct SpareContainers {
    pub(super) recent: Mutex<RecentRequests<Kind>>,
    pub(super) by_id: Mutex<HashMap<SandboxId, Spare>>,
    pub(super) is_closed: AtomicBool,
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
    pub(super) fn admit(&self, kind: &Kind, slot: &Slot) -> Option<SandboxId> {
        let mut spares = self.by_id.lock();
        let has_one = spares.values().any(|s| !s.is_reserved && s.kind == *kind);
        if has_one || spares.len() >= MAX_AHEAD || self.is_closed.load(SeqCst) {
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
