//! The hosts to whose API this one cannot connect. `peers.rs` notes suspects, and
//! `cluster/link_monitor.rs` judges them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_host_client::Detour;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::health::{Condition, ConditionKind};

use crate::error::{HostError, Result};

/// A host that has died is lost by then. One that still has its lease lives behind a broken link.
const LASTING: Duration = Duration::from_secs(5);
/// Requests stop waiting for a link that is broken for so long. A restart takes less.
const HOPELESS: Duration = Duration::from_secs(20);

/// The link to a host that has a lease, and takes no connection from this one.
#[derive(Debug, Clone)]
pub struct BrokenLink {
    pub host: String,
    pub since: Instant,
    pub detour: Option<Detour>,
}

#[derive(Default)]
pub struct Links {
    suspects: Mutex<BTreeSet<SocketAddr>>,
    broken: Mutex<BTreeMap<SocketAddr, BrokenLink>>,
}

impl Links {
    pub fn suspect(&self, addr: SocketAddr) {
        self.suspects.lock().insert(addr);
    }

    /// Returns the addresses that need a probe: the new suspects, and those of broken links.
    pub fn take_suspects(&self) -> BTreeSet<SocketAddr> {
        let mut suspects = std::mem::take(&mut *self.suspects.lock());
        suspects.extend(self.broken.lock().keys());
        suspects
    }

    pub fn set_broken(&self, broken: BTreeMap<SocketAddr, BrokenLink>) {
        *self.broken.lock() = broken;
    }

    pub fn find_broken(&self, addr: SocketAddr) -> Option<BrokenLink> {
        self.broken.lock().get(&addr).cloned()
    }

    /// Returns whether a link has been broken for longer than the death of its host can explain.
    pub(crate) fn stays_broken(&self, addr: SocketAddr) -> bool {
        (self.find_broken(addr)).is_some_and(|link| link.since.elapsed() > LASTING)
    }

    /// Fails if a request that has not reached a host should stop trying.
    pub fn check_hope(&self, addr: SocketAddr) -> Result<()> {
        match self.find_broken(addr) {
            Some(link) if link.detour.is_none() && link.since.elapsed() > HOPELESS => {
                let (host, remedy) = (&link.host, describe_remedy(&link.host, addr));
                let text = format!("host {host} has its lease, but takes no connection; {remedy}");
                Err(HostError::unavailable(ErrorReason::HostUnavailable, text))
            }
            _ => Ok(()),
        }
    }

    pub fn list_conditions(&self, own_name: &str) -> Vec<Condition> {
        let describe = |(addr, link): (&SocketAddr, &BrokenLink)| {
            let effect = match link.detour {
                Some(_) => "requests take a detour through another host",
                None => "requests for its sandboxes fail",
            };
            let host = &link.host;
            let message = format!("host {own_name} cannot connect to host {host}: {effect}");
            ConditionKind::HostUnreachable.raise(host, message, describe_remedy(host, *addr))
        };
        let broken = self.broken.lock();
        let lasting = (broken.iter()).filter(|(_, link)| link.since.elapsed() > LASTING);
        lasting.map(describe).collect()
    }
}

fn describe_remedy(host: &str, addr: SocketAddr) -> String {
    format!("let TCP pass to {addr}, or move its sandboxes with `tidepool host drain {host}`")
}
