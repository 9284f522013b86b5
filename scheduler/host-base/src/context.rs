//! The parts of a host that a turn needs. They know neither other sandboxes nor other hosts.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tidepool_outbound::Outbound;
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{ErrorReason, SandboxId};
use tidepool_thread_safe::ThreadSafe;

use crate::backend::Staged;
use crate::backend::backends::Backends;
use crate::config::Config;
use crate::disks::Disks;
use crate::engine::Engine;
use crate::error::{HostError, Result};
use crate::events::EventLog;
use crate::images::Images;
use crate::models::ModelAccess;
use crate::progress::Reporter;
use crate::state::comebacks::Comebacks;
use crate::state::lease::{FreezerLock, HostLease};
use crate::state::limits::Limits;
use crate::state::room::Room;
use crate::state::state_dir::StateDir;
use crate::store::store_clock::StoreClock;
use crate::store::transfer::Store;
use crate::teams::Teams;
use tidepool_scheduler_core::lost_time::Span;

const LEASE_POLL: Duration = Duration::from_millis(10);

/// Shared by all sandboxes of a host.
#[derive(ThreadSafe)]
pub struct HostContext {
    pub store_clock: StoreClock,
    /// The shortest time after which a retention rule removes an unused image.
    pub image_lifetime: parking_lot::Mutex<Option<std::time::Duration>>,
    pub config: Config,
    pub engine: Arc<Engine>,
    pub models: ModelAccess,
    pub outbound: Outbound,
    /// The root certificates for filtered sandboxes, read when the first one starts.
    pub roots: tokio::sync::OnceCell<(Arc<rustls::ClientConfig>, String)>,
    pub state: StateDir,
    pub store: Store,
    pub teams: Arc<Teams>,
    pub events: Arc<EventLog>,
    pub backends: Backends,
    /// The properties of this machine that decide which process images it can restore.
    pub compat: Compat,
    pub comebacks: Comebacks,
    pub limits: Limits,
    pub room: Arc<Room>,
    pub disks: Arc<Disks>,
    /// The end of the last wait for a collection that freed nothing.
    pub futile_wait: parking_lot::Mutex<Option<Instant>>,
    /// The last large turn has failed for lack of space.
    pub refuses_large_turns: AtomicBool,
    /// The daemon has shut down, and its tasks are being dropped.
    pub has_ended: Arc<AtomicBool>,
    pub images: Arc<Images>,
    /// None if this host is alone.
    pub lease: Option<Arc<HostLease>>,
    /// The last time in which this daemon had no lease.
    pub last_lapse: parking_lot::Mutex<Option<Span>>,
    /// The time at which this daemon has sent the last renewal that the store has answered.
    pub last_renewal: parking_lot::Mutex<Option<std::time::Instant>>,
    pub hangs: crate::state::hangs::Hangs,
    /// The last sign of life of the earlier daemon.
    pub predecessor_ended_ms: Option<u64>,
    /// The sandboxes for which `cluster/held_requests.rs` has a report on its way.
    pub pending_reports: parking_lot::Mutex<std::collections::HashSet<(SandboxId, Report)>>,
}

/// A message to the host of a sandbox about a request that it has not got.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Report {
    Mask,
    Wait,
}

impl HostContext {
    pub fn list_features(&self) -> Vec<String> {
        let mut features = self.config.list_features();
        features.extend(self.backends.list_features());
        features
    }

    /// Makes a checkpoint ready to start. Reuses the unchanged parts of an `earlier` one.
    pub async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        earlier: Option<Box<dyn Staged>>,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        match earlier {
            Some(earlier) => earlier.restage(manifest, report).await,
            None => {
                self.backends
                    .choose(&self.store.open_spec(manifest)?)?
                    .stage(id, manifest, report)
                    .await
            }
        }
    }

    /// Waits for a valid lease. The lease guard does not thaw the sandbox with this directory
    /// until the returned value is dropped. Returns `None` if this host is alone.
    ///
    /// # Errors
    /// `Unavailable` if the lease was lost. Waiting could deadlock: to get a new lease, the host
    /// may have to end a sandbox that the caller has locked.
    pub async fn lock_freezer(&self, sandbox_dir: &Path) -> Result<Option<FreezerLock>> {
        let Some(lease) = &self.lease else {
            return Ok(None);
        };
        tokio::select! {
            lock = lease.keep_thawed(sandbox_dir) => Ok(Some(lock)),
            lost = self.wait_for_lost_lease() => Err(lost),
        }
    }

    /// Waits until the host has lost its lease and ends the sandboxes that others took over. A task
    /// that has locked a sandbox must not wait for that sandbox any longer.
    pub async fn wait_for_lost_lease(&self) -> HostError {
        let Some(lease) = &self.lease else {
            return std::future::pending().await;
        };
        while !lease.is_registering.load(Ordering::Acquire) {
            tokio::time::sleep(LEASE_POLL).await;
        }
        let text = "this host lost its lease, and others may run its sandboxes";
        HostError::unavailable(ErrorReason::HostUnavailable, text)
    }
}
