//! Guards the moments in which only the host has the bytes of a live connection, for `save`.
//!
//! If the bytes do not get back, the connection is reset: its programs then see an error instead of
//! a stream with a gap. A note on disk does the same after the death of the daemon.

use super::peers::{Holder, Peers};
use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox};
use std::fs;
use std::io;
use std::path::Path;

/// The descriptors of the connections in transit, in the sandbox's bundle.
const NOTE: &str = "tcp-in-transit.json";

/// Runs `work`, which takes bytes out of the connections of `holders` and puts them back.
pub(super) fn guard_transit<T>(
    peers: &Peers<'_>,
    holders: &[Holder],
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let mut noted = Vec::new();
    for (member, peer) in peers.0.iter().enumerate() {
        let own = holders.iter().filter(|holder| holder.member == member);
        let own = Vec::from_iter(own.map(|holder| holder.descriptor));
        if !own.is_empty() {
            fs::write(peer.bundle.join(NOTE), serde_json::to_vec(&own)?)?;
            noted.push((peer, own));
        }
    }
    let result = work();
    if result.is_err() {
        for (peer, own) in &noted {
            reset_all(peer.sandbox, own);
        }
    }
    let mut notes = noted.iter().map(|(peer, _)| peer.bundle.join(NOTE));
    notes.try_for_each(fs::remove_file).and(result)
}

/// Resets the connections that a daemon had in transit when it died. `read_sandbox` is called only
/// if there are some.
pub(crate) fn reset_interrupted(
    bundle: &Path,
    read_sandbox: impl FnOnce() -> io::Result<FrozenSandbox>,
) -> io::Result<()> {
    let note = bundle.join(NOTE);
    if !note.exists() {
        return Ok(());
    }
    // No byte is taken before the note is whole.
    if let Ok(holders) = serde_json::from_slice::<Vec<Descriptor>>(&fs::read(&note)?) {
        reset_all(&read_sandbox()?, &holders);
    }
    fs::remove_file(&note)
}

fn reset_all(sandbox: &FrozenSandbox, holders: &[Descriptor]) {
    for holder in holders {
        let socket = sandbox.duplicate(*holder);
        let reset = socket.and_then(|socket| Ok(rustix::net::connect_unspec(socket)?));
        tracing::warn!(?holder, error = ?reset.err(), "reset TCP connection that lost bytes");
    }
}
