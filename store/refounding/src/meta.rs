//! Makes the meta group that of a cluster of one node, with the sandboxes that survived.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::cluster::NodeState;
use tidepool_proto::hosts::HostState;
use tidepool_proto::teams::TOKEN_ROWS;
use tidepool_proto::wire::request;
use tidepool_proto::{NodeId, SandboxId};
use tidepool_store_state_machine::hosts::{decode_host, host_state};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{ClusterState, ImageState, ReadError, decode_sandbox_id, op};

use crate::chunks::Chunks;
use crate::group::GroupState;
use crate::report::Member;
use crate::sandboxes::read_sandbox_id;

/// Removes all nodes but the founder, and returns them. Join tokens and certificates end too.
pub(crate) fn remove_other_nodes(
    meta: &mut GroupState<'_>,
    old: ClusterState,
    founder: NodeId,
) -> Result<Vec<Member>, ReadError> {
    if old
        .node(founder)
        .is_none_or(|n| n.state == NodeState::Removed)
    {
        return Err(ReadError(format!(
            "node {founder} is no member of its cluster; let another survivor be the founder"
        )));
    }
    let mut cluster = ClusterState {
        shards: old.shards,
        next_node: old.next_node,
        nodes: old.nodes,
        ..ClusterState::default()
    };
    let mut removed = Vec::new();
    for node in &mut cluster.nodes {
        if node.id == founder {
            node.state = NodeState::Active;
        } else if node.state != NodeState::Removed {
            node.state = NodeState::Removed;
            let (id, addr) = (node.id, node.addr.clone());
            removed.push(Member { id, addr });
        }
    }
    meta.put(keys::cluster(), cluster.encode());
    meta.clear_table(Table::Certificate);
    meta.clear_table(Table::Revocations);
    Ok(removed)
}

/// Removes the tokens of all teams, since the survivor may have missed a revocation.
pub(crate) fn remove_tokens(meta: &mut GroupState<'_>) -> Result<(), ReadError> {
    for key in meta.list(Table::DomainRow, |key, _| Ok(key.to_vec()))? {
        if keys::read_domain_row(&key).is_some_and(|row| row.starts_with(TOKEN_ROWS.as_bytes())) {
            meta.delete([keys::table(Table::DomainRow), key].concat());
        }
    }
    Ok(())
}

/// Ends all leases. Removes the hosts of the removed nodes, and returns their names.
pub(crate) fn end_hosts(
    meta: &mut GroupState<'_>,
    removed_nodes: &[Member],
) -> Result<Vec<String>, ReadError> {
    let mut removed = Vec::new();
    for host in meta.list(Table::Host, |_, row| decode_host(row))? {
        if host_state(Some(&host)) == HostState::Removed {
            continue;
        }
        if !removed_nodes.iter().any(|node| node.addr == host.addr) {
            let (host, run) = (host.id, host.run);
            meta.execute(op::Op::LoseHost(op::LoseHost { host, run }))?;
            continue;
        }
        removed.push(host.name);
        meta.execute(op::Op::SetHostState(op::SetHostState {
            host: host.id,
            state: HostState::Removed.code(),
            run: host.run,
            empty_list: None,
        }))?;
    }
    removed.sort();
    Ok(removed)
}

/// Removes the images that lack chunks. Returns the number of the others, and the names of these.
pub(crate) fn remove_broken_images(
    meta: &mut GroupState<'_>,
    chunks: &mut Chunks<'_>,
) -> Result<(u64, Vec<String>), ReadError> {
    let read = |key: &[u8], row: &[u8]| Ok((read_name(key), ImageState::decode(row)?.roots));
    let (mut whole, mut lost) = (0, Vec::new());
    for (name, roots) in meta.list(Table::Image, read)? {
        if chunks.are_whole(roots)? {
            whole += 1;
            continue;
        }
        lost.push(name.clone());
        meta.execute(op::Op::RemoveImage(request::Image { name }))?;
    }
    Ok((whole, lost))
}

fn read_name(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

pub(crate) fn list_names(meta: &GroupState<'_>) -> Result<Vec<(String, SandboxId)>, ReadError> {
    meta.list(Table::Name, |key, row| {
        Ok((read_name(key), decode_sandbox_id(row)?))
    })
}

/// Gives exactly these sandboxes their names, and ends the assignments of all others.
pub(crate) fn keep_sandboxes(
    meta: &mut GroupState<'_>,
    by_name: BTreeMap<String, SandboxId>,
) -> Result<(), ReadError> {
    let kept: BTreeSet<SandboxId> = by_name.values().copied().collect();
    for id in meta.list(Table::Assignment, |key, _| read_sandbox_id(key))? {
        if !kept.contains(&id) {
            meta.execute(op::Op::ReleaseName(op::ReleaseName {
                name: String::new(),
                id: id.0.to_vec().into(),
            }))?;
        }
    }
    meta.clear_table(Table::Name);
    for (name, id) in by_name {
        meta.execute(op::Op::ReserveName(op::ReserveName {
            name,
            id: id.0.to_vec().into(),
            ..op::ReserveName::default()
        }))?;
    }
    Ok(())
}
