//! Wakes the hosts that watch their assignments, and the supervisor, on the leader of the meta
//! group. Nothing depends on a wake-up: renewals and the supervisor's passes find the same later.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_proto::HostId;
use tokio::sync::{Notify, watch};

/// The most sandboxes that one host is told to expect. It starts only a few at a time.
const MAX_EXPECTED: usize = 4;

#[derive(Default)]
pub(crate) struct HostNews {
    changed: watch::Sender<()>,
    needs_supervisor: Notify,
    /// Sandboxes that hosts will probably get, until they have been told.
    expected: Mutex<BTreeMap<HostId, Vec<Bytes>>>,
}

impl HostNews {
    /// Returns a receiver that sees every later change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Notes that assignments may have changed.
    pub(crate) fn wake_hosts(&self) {
        self.changed.send_replace(());
    }

    pub(crate) fn wake_supervisor(&self) {
        self.needs_supervisor.notify_one();
    }

    pub(crate) async fn wait_for_supervisor_wake(&self) {
        self.needs_supervisor.notified().await;
    }

    /// Replaces the hints that no host has taken.
    pub(crate) fn announce(&self, successors: Vec<(HostId, Bytes)>) {
        let mut by_host = BTreeMap::<HostId, Vec<Bytes>>::new();
        for (host, sandbox) in successors {
            let sandboxes = by_host.entry(host).or_default();
            if sandboxes.len() < MAX_EXPECTED {
                sandboxes.push(sandbox);
            }
        }
        *self.expected.lock() = by_host;
        self.wake_hosts();
    }

    pub(crate) fn take_expected(&self, host: HostId) -> Vec<Bytes> {
        self.expected.lock().remove(&host).unwrap_or_default()
    }
}
