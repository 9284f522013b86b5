//! Drives the `LostTime` of a sandbox. Each place at which the host can delay a sandbox or a
//! request reports here. See `docs/design/119-lost-time.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, Shared};
use tidepool_proto::api::Incident;
use tidepool_scheduler_core::lost_time::Span;

use crate::clock::now_ms;
use crate::context::HostContext;
use crate::sandbox::{Sandbox, TurnState};

/// So long a wait for the store or for another host belongs to the usual time.
pub const ORDINARY_WAIT: Duration = Duration::from_millis(50);
/// Saving is ordinary as long as it is faster than this. A program must not mask itself by writing.
const ORDINARY_BYTES_PER_S: f64 = 10e6;
const ORDINARY_CHUNK_TIME: Duration = Duration::from_millis(1);

/// Returns the time that the store may take for so many bytes, and for a check of so many chunks.
pub(crate) fn estimate_saving(bytes: u64, chunks: usize) -> Duration {
    let checks = ORDINARY_CHUNK_TIME.saturating_mul(u32::try_from(chunks).unwrap_or(u32::MAX));
    Duration::from_secs_f64(bytes as f64 / ORDINARY_BYTES_PER_S) + checks
}

/// Tells a restore since when its sandbox has had no instance.
#[derive(Clone, Default)]
pub struct Absence {
    /// The sandbox has run under this daemon, which has therefore seen its end.
    pub has_run_here: bool,
    /// Set while it arrives from another host: the last sign of life of that host.
    pub host_lost_ms: Option<Shared<BoxFuture<'static, u64>>>,
}

/// A request to the store. When it is dropped, its time beyond the ordinary counts as a stall.
pub struct StoreWait<'a> {
    sandbox: &'a Sandbox,
    since: Instant,
    ordinary: Duration,
}

impl StoreWait<'_> {
    pub(crate) fn allow(&mut self, saving: Duration) {
        self.ordinary += saving;
    }

    pub(crate) fn measure_excess(&self) -> Duration {
        self.since.elapsed().saturating_sub(self.ordinary)
    }
}

impl Drop for StoreWait<'_> {
    fn drop(&mut self) {
        self.sandbox.note_stall(self.measure_excess());
    }
}

/// A client or an agent waits for the host until this is dropped.
pub struct ClientWait<'a> {
    host: &'a Arc<HostContext>,
    sandbox: &'a Arc<Sandbox>,
    since: Instant,
}

impl Drop for ClientWait<'_> {
    fn drop(&mut self) {
        self.sandbox.note_wait(self.host, self.since.elapsed());
    }
}

impl Sandbox {
    pub fn begin_store_wait(&self) -> StoreWait<'_> {
        StoreWait {
            sandbox: self,
            since: Instant::now(),
            ordinary: ORDINARY_WAIT,
        }
    }

    pub fn begin_client_wait<'a>(
        self: &'a Arc<Self>,
        host: &'a Arc<HostContext>,
    ) -> ClientWait<'a> {
        ClientWait {
            host,
            sandbox: self,
            since: Instant::now(),
        }
    }

    /// Notes that the host has been slow for the last `time`.
    pub fn note_stall(&self, time: Duration) {
        (self.lost_time.lock()).note_stall(Span::ending_at(now_ms(), time));
    }

    /// Notes that somebody has waited for the host for the last `time`.
    pub fn note_wait(self: &Arc<Self>, host: &Arc<HostContext>, time: Duration) {
        (self.lost_time.lock()).note_wait(Span::ending_at(now_ms(), time));
        self.report_lost_time(host);
    }

    /// Notes that the last `time` is lost.
    pub fn note_loss(self: &Arc<Self>, host: &Arc<HostContext>, time: Duration) {
        (self.lost_time.lock()).note_loss(Span::ending_at(now_ms(), time));
        self.report_lost_time(host);
    }

    /// Masks the sandbox if it has lost too much time. Without an instance, the restore does that.
    fn report_lost_time(self: &Arc<Self>, host: &Arc<HostContext>) {
        if !self.lost_time.lock().has_incident() || self.instance().is_none() {
            return;
        }
        let incident = self.lost_time.lock().take_incident();
        if let Some(incident) = incident {
            self.report_incident(host, incident);
        }
    }

    /// Masks the sandbox if it has lost too much time, for a caller that has locked the state.
    pub fn collect_lost_time(&self, host: &HostContext, state: &mut TurnState) -> Option<Incident> {
        state.running.as_ref()?;
        let incident = self.lost_time.lock().take_incident()?;
        self.note_incident(host, state, incident.clone());
        Some(incident)
    }
}
