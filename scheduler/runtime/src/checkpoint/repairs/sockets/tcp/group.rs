//! The connections of a group. They lie beside the images of its members, since a member that has
//! not run keeps its images while its sockets get new bytes.

use super::connection::Connection;
use super::peers::{Peer, Peers};
use super::{rebuild_connections, save_connections};
use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use crate::checkpoint::repairs::sockets::queued_bytes::QueuedBytes;
use crate::files::read_json;
use std::path::{Path, PathBuf};
use std::{fs, io};

const FILE: &str = "connections.json";
const MAX_FILE_BYTES: u64 = 64 << 20;

pub(crate) struct FrozenMember {
    pub(crate) pids: Vec<i32>,
    pub(crate) bundle: PathBuf,
    /// The member that owns its network namespace.
    pub(crate) network: usize,
    pub(crate) netns: PathBuf,
}

fn with_peers<T>(
    members: &[FrozenMember],
    work: impl FnOnce(&Peers<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let sandboxes = members
        .iter()
        .map(|member| FrozenSandbox::read(&member.pids));
    let sandboxes: Vec<FrozenSandbox> = sandboxes.collect::<io::Result<_>>()?;
    let peers = members.iter().zip(&sandboxes).map(|(own, sandbox)| Peer {
        sandbox,
        bundle: &own.bundle,
        network: own.network,
        netns: Some(own.netns.as_path()),
    });
    work(&Peers(peers.collect()))
}

pub(crate) fn save_group_connections(members: &[FrozenMember], dir: &Path) -> io::Result<()> {
    let queued = QueuedBytes::new(dir);
    let connections = with_peers(members, |peers| save_connections(peers, &queued))?;
    let json = serde_json::to_vec(&connections)?;
    if json.len() as u64 > MAX_FILE_BYTES {
        let text = format!(
            "the services hold too many connections for a list of {} MiB; close some",
            MAX_FILE_BYTES >> 20
        );
        return Err(io::Error::other(text));
    }
    fs::write(dir.join(FILE), json)
}

pub(crate) fn rebuild_group_connections(members: &[FrozenMember], dir: &Path) -> io::Result<()> {
    let connections: Vec<Connection> =
        read_json(&dir.join(FILE), MAX_FILE_BYTES).map_err(io::Error::other)?;
    let queued = QueuedBytes::new(dir);
    with_peers(members, |peers| {
        rebuild_connections(peers, &connections, &queued)
    })
}
