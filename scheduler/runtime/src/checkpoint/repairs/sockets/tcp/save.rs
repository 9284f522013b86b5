//! Saves the inner TCP connections of a frozen sandbox, and leaves them as they were.

use super::connection::{Connection, End};
use super::peers::Peers;
use super::queues::{acknowledge, drain, peek_unread, pull_unsent, refill};
use super::rebuild::connect_to_listener;
use super::socket_state::{
    Addresses, CLOSE_WAIT, CLOSED, CLOSING, ESTABLISHED, FIN_WAIT_1, HeldSocket, HeldSockets,
    LAST_ACK, Listener, SYN_RECEIVED, SYN_SENT, TableEntry, read_address, read_peer, read_state,
    read_table,
};
use super::transit::guard_transit;
use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use crate::checkpoint::frozen::sockets::{
    count_unread, count_unsent, set_option, without_blocking,
};
use crate::checkpoint::repairs::sockets::queued_bytes::{MAX_QUEUE_BYTES, QueuedBytes};
use rustix::io::Errno;
use rustix::net::SocketFlags;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// Limit of the time for all connections, of which a sandbox may have very many.
const SAVE_TIME: Duration = Duration::from_secs(60);

/// Saves all inner connections.
pub(crate) fn save_connections(
    peers: &Peers<'_>,
    queued: &QueuedBytes,
) -> io::Result<Vec<Connection>> {
    let HeldSockets {
        connected,
        listeners,
    } = HeldSockets::read(peers)?;
    let mut saver = Saver {
        peers,
        queued,
        rest: connected,
        saved: Vec::new(),
        until: Instant::now() + SAVE_TIME,
    };
    saver.save_pairs()?;
    let needs_table = saver
        .rest
        .values()
        .any(|held| !has_received_all(held.state))
        || listeners.iter().any(|listener| listener.waiting > 0);
    let table = needs_table.then(|| read_table(peers)).transpose()?;
    let table = table.unwrap_or_default();
    for listener in listeners.iter().filter(|listener| listener.waiting > 0) {
        saver.save_waiting(*listener, &table)?;
    }
    while let Some((addresses, held)) = saver.rest.pop_first() {
        let place = (peers.find_peer_network(addresses), addresses.peer.port());
        let has_listener = (listeners.iter()).any(|own| (Some(own.network), own.port) == place);
        let peer = table.get(&addresses.mirror());
        saver.save_single((addresses, held), peer, has_listener)?;
    }
    Ok(saver.saved)
}

/// Counts the bytes in the queues of a sandbox's TCP sockets.
pub(crate) fn count_queued_bytes(sandbox: &FrozenSandbox) -> io::Result<u64> {
    // Only a save needs the bundle.
    let peers = Peers::of_one(sandbox, Path::new(""));
    let held = HeldSockets::read(&peers)?.connected.into_values();
    let count = |held: HeldSocket| {
        let socket = peers.duplicate(held.holder)?;
        Ok((count_unread(&socket)? + count_unsent(&socket)?) as u64)
    };
    held.map(count).sum()
}

fn has_received_all(state: u8) -> bool {
    matches!(state, CLOSE_WAIT | LAST_ACK | CLOSING | CLOSED)
}

struct Saver<'a> {
    peers: &'a Peers<'a>,
    queued: &'a QueuedBytes,
    /// The sockets that are not saved yet.
    rest: BTreeMap<Addresses, HeldSocket>,
    saved: Vec<Connection>,
    until: Instant,
}

impl Saver<'_> {
    fn push(&mut self, connection: Connection) -> io::Result<()> {
        if Instant::now() > self.until {
            let text =
                format!("saving the TCP connections inside takes over {SAVE_TIME:?}; close some");
            return Err(io::Error::other(text));
        }
        self.saved.push(connection);
        Ok(())
    }

    /// Saves the connections of which processes hold both ends.
    fn save_pairs(&mut self) -> io::Result<()> {
        let all: Vec<Addresses> = self.rest.keys().copied().collect();
        for addresses in all.into_iter().filter(|a| *a < a.mirror()) {
            let mirror = addresses.mirror();
            if !self.rest.contains_key(&mirror) {
                continue;
            }
            let pair = [addresses, mirror].map(|key| self.rest.remove(&key));
            let [Some(one), Some(other)] = pair else {
                continue;
            };
            let ends = [self.save_sent(&one, &other)?, self.save_sent(&other, &one)?];
            let has_ended = one.state == CLOSED && other.state == CLOSED;
            if !has_ended || ends.iter().any(|end| !end.sent.is_empty()) {
                self.push(Connection::Accepted(ends))?;
            }
        }
        Ok(())
    }

    /// Saves one direction of a connection, and returns its sending end.
    fn save_sent(&self, from: &HeldSocket, to: &HeldSocket) -> io::Result<End> {
        let sender = self.peers.duplicate(from.holder)?;
        let receiver = self.peers.duplicate(to.holder)?;
        if count_unsent(&sender)? > 0 {
            acknowledge(&receiver)?;
        }
        let has_ended = from.state == CLOSED || to.state == CLOSED;
        let unsent = if has_ended { 0 } else { count_unsent(&sender)? };
        let has_all = || Ok(count_unsent(&sender)? == 0);
        let mut bytes = peek_unread(&receiver)?;
        if bytes.len() + unsent > MAX_QUEUE_BYTES {
            return Err(io::Error::other(format!(
                "more than {} MiB wait in a TCP connection",
                MAX_QUEUE_BYTES >> 20
            )));
        }
        if unsent > 0 && from.end.stopped_writing {
            pull_unsent(&receiver, unsent, has_all)?;
            bytes = peek_unread(&receiver)?;
        } else if unsent > 0 {
            // Not `pull_unsent`: the sender would fill its queue again after each dump.
            bytes = guard_transit(self.peers, &[from.holder], || {
                let bytes = drain(&receiver, has_all)?;
                refill(&sender, &bytes).map(|()| bytes)
            })?;
        }
        Ok(End {
            sent: self.queued.append(&bytes)?,
            is_delivered: unsent == 0 || from.end.stopped_writing,
            ..from.end.clone()
        })
    }

    /// Saves the connections that wait at a listener. Their bytes can be read only after an accept,
    /// so the host accepts each and lets its client connect again, in the same order.
    fn save_waiting(
        &mut self,
        listener: Listener,
        table: &BTreeMap<Addresses, TableEntry>,
    ) -> io::Result<()> {
        let waiting = table.iter().filter(|(addresses, entry)| {
            (entry.network, addresses.own.port()) == (listener.network, listener.port)
                && entry.waits_for_accept()
        });
        let mut holders = Vec::new();
        for (addresses, _) in waiting {
            let client = addresses.mirror();
            let is_open = table.get(&client).is_some_and(|entry| entry.has_descriptor);
            let is_inner = self.peers.find_peer_network(*addresses).is_some();
            match self.rest.get(&client) {
                Some(held) => holders.push(held.holder),
                // A client of the host cannot connect again, so nothing is accepted.
                None if is_open || !is_inner => return Ok(()),
                None => {}
            }
        }
        let (peers, queued) = (self.peers, self.queued);
        let socket = peers.duplicate(listener.holder)?;
        let mut clients = Vec::new();
        guard_transit(peers, &holders, || {
            for _ in 0..listener.waiting {
                let accept = || rustix::net::accept_with(&socket, SocketFlags::CLOEXEC);
                let accepted = match without_blocking(&socket, accept) {
                    Err(Errno::AGAIN) => break,
                    accepted => accepted?,
                };
                if let Some((client, bytes)) = self.take_client(listener.network, accepted)? {
                    connect_to_listener(peers, &client, &bytes)?;
                    // A full disk must fail the dump, not the connections.
                    clients.push(queued.append(&bytes).map(|sent| End { sent, ..client }));
                }
            }
            Ok(())
        })?;
        let mut clients = clients.into_iter();
        clients.try_for_each(|client| self.push(Connection::Waiting(client?)))
    }

    /// Ends a connection that the host has accepted, and returns its client with the sent bytes.
    /// Returns nothing for one that was reset.
    fn take_client(
        &mut self,
        network: usize,
        accepted: OwnedFd,
    ) -> io::Result<Option<(End, Vec<u8>)>> {
        let own = read_address(&accepted)?;
        let peer = read_peer(&accepted, own);
        let (Some(peer), ESTABLISHED | CLOSE_WAIT) = (peer, read_state(&accepted)?) else {
            return Ok(None);
        };
        // A reset, unlike an orderly close, frees the addresses at once.
        let reset = libc::linger {
            l_onoff: 1,
            l_linger: 0,
        };
        set_option(&accepted, libc::SOL_SOCKET, libc::SO_LINGER, reset)?;
        let addresses = Addresses::new(network, peer, own);
        let Some(held) = self.rest.remove(&addresses) else {
            let bytes = drain(&accepted, || Ok(read_state(&accepted)? != ESTABLISHED))?;
            return Ok(Some((self.describe_closed(addresses), bytes)));
        };
        let client = self.peers.duplicate(held.holder)?;
        let bytes = drain(&accepted, || Ok(count_unsent(&client)? == 0))?;
        Ok(Some((held.end, bytes)))
    }

    /// Describes the end with these addresses, which its program has closed.
    fn describe_closed(&self, addresses: Addresses) -> End {
        let network = self.peers.find_peer_network(addresses.mirror());
        End::closed(network.unwrap_or(0), addresses.own, addresses.peer)
    }

    /// Saves a socket whose peer no process holds, unless that peer belongs to the host.
    fn save_single(
        &mut self,
        (addresses, held): (Addresses, HeldSocket),
        peer: Option<&TableEntry>,
        has_listener: bool,
    ) -> io::Result<()> {
        let socket = self.peers.duplicate(held.holder)?;
        if !has_received_all(held.state) {
            let is_greeting = peer.is_some_and(|peer| peer.state == SYN_RECEIVED)
                && held.state == ESTABLISHED
                && count_unsent(&socket)? == 0;
            if has_listener && (held.state == SYN_SENT || is_greeting) {
                return self.push(Connection::Waiting(held.end));
            }
            let is_closing = |peer: &&TableEntry| {
                !peer.has_descriptor && matches!(peer.state, FIN_WAIT_1 | LAST_ACK | CLOSING)
            };
            let Some(peer) = peer.filter(is_closing) else {
                return Ok(());
            };
            let has_all = || Ok(has_received_all(read_state(&socket)?));
            pull_unsent(&socket, peer.unsent, has_all)?;
        }
        let bytes = peek_unread(&socket)?;
        if held.state == CLOSED && bytes.is_empty() {
            return Ok(());
        }
        let closed = End {
            sent: self.queued.append(&bytes)?,
            ..self.describe_closed(addresses.mirror())
        };
        self.push(Connection::Accepted([held.end, closed]))
    }
}
