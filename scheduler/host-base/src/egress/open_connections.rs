//! Masks a filtered sandbox whose connections to the outside have ended with the daemon that
//! relayed them. `keeper.rs` notes each connection, other than to a model server.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use tidepool_proto::mask::Disturbance;

use crate::context::HostContext;
use crate::disks::daemon_note::DaemonNote;
use crate::error::Result;
use crate::sandbox::Sandbox;

pub(super) struct OpenConnections {
    host: Arc<HostContext>,
    /// It has the address of one of them.
    note: DaemonNote,
    addresses: Mutex<Vec<SocketAddrV4>>,
}

impl OpenConnections {
    /// Reports a connection that an earlier daemon has left open.
    pub(super) fn start(host: &Arc<HostContext>, sandbox: &Arc<Sandbox>) -> Result<Arc<Self>> {
        let (note, to) = DaemonNote::open(&sandbox.dir, "connection")?;
        if !to.is_empty() {
            sandbox.report_incident(host, Disturbance::CutConnection { to: &to }.judge());
            note.write("");
        }
        Ok(Arc::new(Self {
            host: host.clone(),
            note,
            addresses: Mutex::default(),
        }))
    }

    pub(super) fn add(self: &Arc<Self>, address: SocketAddrV4) -> OpenConnection {
        self.change(|addresses| addresses.push(address));
        OpenConnection(self.clone(), address)
    }

    fn change(&self, change: impl FnOnce(&mut Vec<SocketAddrV4>)) {
        let mut addresses = self.addresses.lock();
        let before = addresses.first().copied();
        change(&mut addresses);
        if addresses.first() != before.as_ref() {
            let first = addresses.first().map(SocketAddrV4::to_string);
            self.note.write(&first.unwrap_or_default());
        }
    }
}

/// Dropping it notes the connection's end, unless the daemon's end is the cause.
pub(super) struct OpenConnection(Arc<OpenConnections>, SocketAddrV4);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let Self(all, own) = self;
        if !all.host.has_ended.load(Ordering::Relaxed) {
            all.change(|addresses| {
                if let Some(at) = addresses.iter().rposition(|address| address == own) {
                    addresses.remove(at);
                }
            });
        }
    }
}
