//! Leaving a machine that will be taken away: its sandboxes move to other hosts in time. The API
//! calls this.

use std::time::Duration;

use tidepool_proto::api::{EvacuateHost, Evacuation, SandboxState};
use tidepool_proto::hosts::HostState;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::error::{HostError, Result};
use crate::host::Host;

/// Interactive commands are cut off this long before the deadline, but get at least half the time.
const LAST_CALL: Duration = Duration::from_secs(10);
const MAX_DEADLINE: Duration = Duration::from_secs(24 * 3600);
const POLL: Duration = Duration::from_millis(100);

impl Cluster {
    /// Waits until sandboxes must leave at once, because this machine will be taken away.
    pub(crate) async fn wait_for_last_call(&self) {
        let mut last_call = self.last_call.subscribe();
        loop {
            let at = *last_call.borrow_and_update();
            let changed = last_call.changed();
            match at {
                None => drop(changed.await),
                Some(at) => tokio::select! {
                    () = tokio::time::sleep_until(at) => return,
                    _ = changed => {}
                },
            }
        }
    }
}

impl Host {
    /// Moves all sandboxes of a host to others before a deadline.
    pub async fn evacuate(&self, which: &str, request: &EvacuateHost) -> Result<Evacuation> {
        let cluster = self.require_cluster()?;
        let id = self.find_host(which).await?;
        self.operator().change_host(id, HostState::Draining).await?;
        if id == cluster.id {
            return self.leave_machine(request).await;
        }
        let hosts = self.store.client.hosts().await?;
        let leaving = hosts.iter().find(|host| host.id == id.0[..]);
        let addr = leaving.and_then(|host| host.addr.parse().ok());
        let addr = addr.ok_or_else(|| HostError::failed(format!("{which} has no address")))?;
        let path = format!("/v1/hosts/{id}/evacuate");
        cluster.peers.post(addr, &path, request).await
    }

    /// Waits until the sandboxes of this draining host have left, or until the deadline. Their
    /// commands go on elsewhere, but interactive ones are cut off: see [`LAST_CALL`].
    pub(crate) async fn leave_machine(&self, request: &EvacuateHost) -> Result<Evacuation> {
        let cluster = self.require_cluster()?;
        let time = Duration::from_millis(request.deadline_ms).min(MAX_DEADLINE);
        let end = Instant::now() + time;
        let last_call = end - LAST_CALL.min(time / 2);
        cluster.last_call.send_replace(Some(last_call));
        let here = || {
            let infos = self.list_here().into_iter();
            let here = infos.filter(|info| info.state != SandboxState::Dead);
            here.map(|info| info.name).collect::<Vec<_>>()
        };
        let before = here().len();
        let remaining = loop {
            let remaining = here();
            if remaining.is_empty() || Instant::now() >= end {
                break remaining;
            }
            cluster.renew_now();
            tokio::time::sleep(POLL).await;
        };
        cluster.last_call.send_replace(None);
        Ok(Evacuation {
            moved: before.saturating_sub(remaining.len()) as u64,
            remaining,
        })
    }
}
