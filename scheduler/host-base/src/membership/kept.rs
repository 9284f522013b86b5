//! The connections and locations that a host keeps between the commands that it relays. `Peers`
//! owns them. See `docs/design/70-hosts-and-leases.md`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_host_client::Connection;
use tidepool_proto::SandboxId;

/// Longer than most calls of a model, which lie between two commands of a sandbox.
const KEEP_TIME: Duration = Duration::from_secs(60);
const MAX_CONNECTIONS_OF_PEER: usize = 16;

#[derive(Default)]
pub struct Kept {
    /// The free connections to each host, with the newest one last.
    connections: Mutex<HashMap<SocketAddr, Vec<(Connection, Instant)>>>,
    locations: Mutex<HashMap<SandboxId, (SocketAddr, Instant)>>,
}

impl Kept {
    pub(super) fn start() -> Arc<Self> {
        let kept = Arc::new(Self::default());
        tasks::spawn(drop_unused(Arc::downgrade(&kept)));
        kept
    }

    pub fn keep_connection(&self, addr: SocketAddr, connection: Connection) {
        let mut all = self.connections.lock();
        let free = all.entry(addr).or_default();
        if free.len() < MAX_CONNECTIONS_OF_PEER {
            free.push((connection, Instant::now()));
        }
    }

    pub(super) fn take_connection(&self, addr: SocketAddr) -> Option<Connection> {
        let mut all = self.connections.lock();
        let free = all.get_mut(&addr)?;
        free.retain(|(connection, _)| !connection.is_closed());
        free.pop().map(|(connection, _)| connection)
    }

    pub(super) fn drop_connections(&self, addr: SocketAddr) {
        self.connections.lock().remove(&addr);
    }

    /// Notes the host on which a command of a sandbox has just ended.
    pub fn keep_location(&self, id: SandboxId, addr: SocketAddr) {
        self.locations.lock().insert(id, (addr, Instant::now()));
    }

    /// Returns a hint: the host at this address refuses a command if the sandbox has left.
    pub fn find_location(&self, id: SandboxId) -> Option<SocketAddr> {
        self.locations.lock().get(&id).map(|(addr, _)| *addr)
    }

    pub fn drop_location(&self, id: SandboxId) {
        self.locations.lock().remove(&id);
    }
}

async fn drop_unused(kept: Weak<Kept>) {
    loop {
        tokio::time::sleep(KEEP_TIME / 4).await;
        let Some(kept) = kept.upgrade() else { return };
        kept.connections.lock().retain(|_, free| {
            free.retain(|(_, since)| since.elapsed() < KEEP_TIME);
            !free.is_empty()
        });
        let mut locations = kept.locations.lock();
        locations.retain(|_, (_, since)| since.elapsed() < KEEP_TIME);
        locations.shrink_to_fit();
    }
}
