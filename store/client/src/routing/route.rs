//! The route of a request: the leader of one group, or any node. `dispatch` looks it up here.

use tidepool_proto::wire::request::Op;
use tidepool_proto::{ChunkName, GroupId, SandboxId};
use tidepool_store_state_machine::ShardMap;

/// The nodes that can answer a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Every node answers the request or forwards it.
    Any,
    /// Only the leader of this group answers it.
    Leader(GroupId),
}

/// Finds the route of a request. The first name of a chunk request decides, so it must concern one
/// shard only.
pub(super) fn find_route(op: &Op, shards: ShardMap) -> Route {
    let sandbox = |id: &[u8]| match id.try_into() {
        Ok(id) => Route::Leader(shards.of_sandbox(&SandboxId(id))),
        // Every node refuses an invalid id.
        Err(_) => Route::Any,
    };
    match op {
        Op::CreateSandbox(r) => sandbox(&r.id),
        Op::AcquireSandbox(r) => sandbox(&r.id),
        Op::UpdateSandboxMeta(r) => sandbox(&r.id),
        Op::RemoveSandbox(r) => sandbox(&r.id),
        Op::Sandbox(r) => sandbox(&r.id),
        Op::Commit(r) => sandbox(&r.sandbox),
        Op::ImportSandbox(r) => sandbox(&r.id),
        Op::ImportHistory(r) => sandbox(&r.sandbox),
        Op::Manifest(r) | Op::CheckCheckpoint(r) => sandbox(&r.sandbox),
        Op::Manifests(r) => sandbox(&r.sandbox),
        Op::TurnByKey(r) => sandbox(&r.sandbox),
        Op::TurnByNumber(r) => sandbox(&r.sandbox),
        Op::Turns(r) => sandbox(&r.sandbox),
        // The cursor begins with the group of the next page.
        Op::Sandboxes(r) => match r.after.first_chunk::<4>() {
            Some(group) => Route::Leader(GroupId(u32::from_be_bytes(*group))),
            None => Route::Leader(GroupId::FIRST_SHARD),
        },
        Op::KeepCheckpoint(r) => sandbox(&r.sandbox),
        Op::RemoveCheckpoints(r) => sandbox(&r.sandbox),
        Op::LabelSandbox(r) => sandbox(&r.sandbox),
        Op::RemoveCheckpoint(r) => sandbox(&r.sandbox),
        Op::MarkStopped(r) => sandbox(&r.sandbox),
        Op::MarkAsleep(r) => sandbox(&r.sandbox),
        Op::Kept(r) | Op::IsStopped(r) | Op::NoteUse(r) | Op::ReadRest(r) => sandbox(&r.id),
        Op::SandboxChanges(r) => Route::Leader(GroupId(r.group)),
        Op::CountSandboxes(r) => Route::Leader(GroupId(r.group)),
        Op::WriteRow(r) if !r.sandbox.is_empty() => sandbox(&r.sandbox),
        Op::ReadRows(r) if !r.sandbox.is_empty() => sandbox(&r.sandbox),
        Op::PutImage(_)
        | Op::WriteRow(_)
        | Op::ReadRows(_)
        | Op::ChangeReservations(_)
        | Op::ReadReservations(_)
        | Op::SandboxByName(_)
        | Op::Image(_)
        | Op::Images(_)
        | Op::ImagePage(_)
        | Op::HostSandboxes(_)
        | Op::Usage(_)
        | Op::RemoveImage(_)
        | Op::GcRun(_)
        | Op::GcStatus(_)
        | Op::HoldChunks(_)
        | Op::Reclaim(_)
        | Op::SetRetentionRules(_)
        | Op::RetentionRules(_)
        | Op::ReadExpiry(_)
        | Op::NameImages(_)
        | Op::ListCertificates(_)
        | Op::RevokeCertificate(_)
        | Op::RenewCertificate(_)
        | Op::AppendEvents(_)
        | Op::ReadEvents(_)
        | Op::ClaimCursor(_)
        | Op::ExchangeHealth(_)
        | Op::RegisterHost(_)
        | Op::RenewLease(_)
        | Op::WatchAssignments(_)
        | Op::PlaceSandboxes(_)
        | Op::Hosts(_)
        | Op::ChangeHost(_)
        | Op::Assignment(_)
        | Op::AssignSandbox(_)
        | Op::LeaveSandbox(_) => Route::Leader(GroupId::META),
        Op::GcRoots(r) | Op::GcOld(r) => Route::Leader(GroupId(r.group)),
        Op::GcLinks(r) => Route::Leader(GroupId(r.group)),
        Op::Propose(r) => Route::Leader(GroupId(r.group)),
        Op::Pin(r) => chunk_route(&r.names, shards),
        Op::Put(r) => chunk_route(&r.names, shards),
        Op::Get(r) => chunk_route(&r.names, shards),
        _ => Route::Any,
    }
}

fn chunk_route(names: &[u8], shards: ShardMap) -> Route {
    match names.first_chunk::<32>() {
        Some(name) => Route::Leader(shards.of_chunk(&ChunkName(*name))),
        None => Route::Any,
    }
}
