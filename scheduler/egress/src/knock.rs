//! Answers a sandbox's attempt to connect before its handshake ends, so that a closed port looks
//! closed. The connection that shows the port to be open then serves the client.

use std::io::{self, ErrorKind};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tokio::time::sleep;

use crate::proxy::{EgressProxy, WEB_PORTS};
use crate::rules::{Dial, Treatment};
use crate::target::Destination;
use crate::upstream::{Link, Spare, describe_failed_dial, dial};

/// A client that has not ended its handshake after this time has given up.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
const MAX_DIALED: usize = 512;

/// Returns `Ok` if the handshake may go on. After `TimedOut` the client should get no answer, and
/// after each other error a reset.
pub async fn answer_knock(proxy: Arc<EgressProxy>, address: SocketAddrV4) -> io::Result<()> {
    let models = proxy.find_interceptor(address).await;
    if let Some(closed) = models.filter(|models| models.is_closed()) {
        closed.note_waiting_connection();
        return Err(ErrorKind::TimedOut.into());
    }
    let _call = models.map(|models| models.begin_unread_call());
    let (to, rules) = (proxy.find_allowed_name(address).await, proxy.rules());
    // A client at these ports can read the reason of a refusal.
    let is_web = WEB_PORTS.contains(&address.port());
    let Some(way) = (rules.judge(&to)).or(rules.policy.report_only.then_some(Dial::Address)) else {
        if is_web || rules.has_wildcard(address.port()) {
            return Ok(());
        }
        proxy.note_forbidden_address(address);
        return Err(ErrorKind::PermissionDenied.into());
    };
    if proxy.dialed.lock().len() >= MAX_DIALED {
        return Ok(());
    }
    let addresses = proxy.choose_addresses(&to, way).await;
    let server = match dial(&proxy, &addresses, address.port()).await {
        Ok(server) => server,
        Err(e) if e.kind() == ErrorKind::PermissionDenied && is_web => return Ok(()),
        Err(_) if may_answer_alone(&proxy, address.port()) => return Ok(()),
        Err(e) => {
            // The client has not named its server yet.
            let known = Destination {
                name: proxy.find_name(address),
                address,
            };
            proxy.note_failed_connection(&known, &e).await;
            if e.kind() != ErrorKind::ConnectionRefused {
                proxy.note_refusal(&describe_failed_dial(&to, &e));
            }
            return Err(e);
        }
    };
    proxy.dialed.lock().push((address, Instant::now(), server));
    let weak = Arc::downgrade(&proxy);
    tasks::spawn(async move {
        sleep(HANDSHAKE_TIME).await;
        if let Some(proxy) = weak.upgrade() {
            (proxy.dialed.lock()).retain(|(_, since, _)| since.elapsed() < HANDSHAKE_TIME);
        }
    });
    Ok(())
}

/// Returns whether a write to this port may be deferred or replayed, which needs no server.
fn may_answer_alone(proxy: &EgressProxy, port: u16) -> bool {
    let entries = proxy.ledger.list_entries();
    proxy.treatment() == Treatment::Defer
        || (entries.iter()).any(|e| e.info.unseen && e.has_response && e.info.port == port)
}

/// Takes the oldest connection that was opened for a client of `address`.
pub(crate) fn take_spare(proxy: &EgressProxy, address: SocketAddrV4) -> Spare {
    let (mut dialed, spare) = (proxy.dialed.lock(), Spare::default());
    if let Some(at) = dialed.iter().position(|(known, ..)| *known == address) {
        spare.put(Link::Left(dialed.remove(at).2));
    }
    spare
}
