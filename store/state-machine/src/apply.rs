//! Applies one command to the state of a group.
//!
//! `store/raft` calls [`apply`] on every replica for each committed command.

use tidepool_proto::{ErrorKind, GroupId};

use crate::command::{Command, op::Op};
use crate::handlers::certificates::{forget_certificate, put_certificate};
use crate::handlers::{
    HandlerResult, assignments, checkpoints, chunks, dead_nodes, events, expiry, gc, hosts, images,
    imports, names, nodes, reservations, retention_rules, rows, sandboxes, splits, stamps,
};
use crate::kv::{KvRead, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// The kind of a raft group: it decides which commands the group accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupKind {
    Meta,
    Shard,
}

impl GroupKind {
    /// Returns the kind of a group.
    pub fn of(group: GroupId) -> Self {
        match group {
            GroupId::META => Self::Meta,
            _ => Self::Shard,
        }
    }
}

/// The effect of one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub result: Result<Reply, Refusal>,
    /// Empty if the command was refused. Later writes win over earlier ones.
    pub writes: Vec<Write>,
}

/// Applies one command to a group's state.
pub fn apply(kind: GroupKind, state: &dyn KvRead, command: &Command) -> Outcome {
    match run_handler(kind, state, command) {
        Ok(accepted) => Outcome {
            result: Ok(accepted.reply),
            writes: accepted.writes,
        },
        Err(refusal) => Outcome {
            result: Err(refusal),
            writes: Vec::new(),
        },
    }
}

fn run_handler(kind: GroupKind, state: &dyn KvRead, command: &Command) -> HandlerResult {
    use GroupKind::{Meta, Shard};
    let (now_ms, scope) = (command.now_ms, &command.scope()?);
    let Some(op) = &command.op else {
        return Err(Refusal::new(
            ErrorKind::Invalid,
            "unknown command; it may come from a newer version of the store",
        ));
    };
    match (kind, op) {
        (Shard, Op::Pin(c)) => chunks::pin_chunks(state, c),
        (Shard, Op::AddChunks(c)) => chunks::add_chunks(state, c),
        (Shard, Op::EndSession(c)) => chunks::end_session(state, c),
        (Shard, Op::ExpireSessions(c)) => chunks::expire_sessions(state, c, now_ms),

        (Shard, Op::CreateSandbox(c)) => sandboxes::create_sandbox(state, c, scope),
        (Shard, Op::TombstoneSandbox(c)) => sandboxes::tombstone_sandbox(state, c),
        (Shard, Op::AcquireSandbox(c)) => sandboxes::acquire_sandbox(state, c, scope),
        (Shard, Op::UpdateSandboxMeta(c)) => sandboxes::update_sandbox_meta(state, c, scope),
        (Shard, Op::RemoveSandbox(c)) => sandboxes::remove_sandbox(state, c, scope),
        (Shard, Op::Commit(c)) => sandboxes::commit_turn(state, c, scope),
        (Shard, Op::ImportSandbox(c)) => imports::import_sandbox(state, c, scope),
        (Shard, Op::ImportHistory(c)) => imports::import_history(state, c, scope),
        (Shard, Op::WriteRow(c)) => rows::write_sandbox_row(state, c, scope),
        (Meta, Op::WriteRow(c)) => rows::write_domain_row(state, c, scope),
        (Meta, Op::ChangeReservations(c)) => reservations::change_reservations(state, c, scope),

        (Shard, Op::KeepCheckpoint(c)) => checkpoints::keep_checkpoint(state, c),
        (Shard, Op::RemoveCheckpoints(c)) => checkpoints::remove_checkpoints(state, c),
        (Shard, Op::LabelSandbox(c)) => checkpoints::label_sandbox(state, c),

        (Meta, Op::AddShards(c)) => splits::add_shards(state, c),
        (Meta, Op::BeginMove(c)) => splits::begin_move(state, c),
        (Shard, Op::NarrowShard(c)) => splits::narrow_shard(state, c),
        (Shard, Op::FindChunks(c)) => splits::find_chunks(state, c),
        (Shard, Op::ReleaseChunks(c)) => splits::release_chunks(state, c),
        (Meta, Op::FinishMove(c)) => splits::finish_move(state, c),
        (Shard, Op::MarkTurn(c)) => expiry::mark_turn(state, c, now_ms),
        (Shard, Op::ExpireTurns(c)) => expiry::expire_turns(state, c),
        (Shard, Op::MarkStopped(c)) => expiry::mark_stopped(state, c, scope, now_ms),
        (Shard, Op::ExpireSandbox(c)) => expiry::expire_sandbox(state, c),
        (Shard, Op::MarkAsleep(c)) => expiry::mark_asleep(state, c, scope, now_ms),
        (Shard, Op::MarkUse(c)) => expiry::mark_use(state, c, now_ms),
        (Shard, Op::ExpireIdle(c)) => expiry::expire_idle(state, c),
        (Shard, Op::MarkRound(_)) => expiry::mark_round(state, now_ms),
        (Shard, Op::ExpireTombstones(c)) => expiry::expire_tombstones(state, c),
        (Meta, Op::MarkImage(c)) => expiry::mark_image(state, c, now_ms),
        (Meta, Op::ExpireImage(c)) => expiry::expire_image(state, c),
        (Shard, Op::Stamped(c)) => stamps::stamp_in_shard(state, c, scope),
        (Meta, Op::Stamped(c)) => stamps::stamp_in_meta(state, c),

        (Meta, Op::StartRound(c)) => gc::start_round(state, c),
        (Meta, Op::ReportGc(c)) => gc::save_report(state, c),
        (_, Op::BeginRound(c)) => gc::begin_round(state, c),
        (_, Op::AdvanceFence(c)) => gc::advance_fence(state, c),
        (Shard, Op::Sweep(c)) => gc::sweep_chunks(state, c),
        (_, Op::Purge(c)) => gc::purge_removed(state, c),

        (Meta, Op::InitCluster(c)) => nodes::init_cluster(state, c),
        (Meta, Op::AddToken(c)) => nodes::add_token(state, c, now_ms),
        (Meta, Op::AddNode(c)) => nodes::add_node(state, c, now_ms),
        (Meta, Op::SetNode(c)) => nodes::update_node(state, c),
        (Meta, Op::DeclareDead(c)) => dead_nodes::declare_dead(state, c),
        (Meta, Op::DrainDead(c)) => dead_nodes::drain_dead(state, c),
        (Meta, Op::RemoveDead(c)) => dead_nodes::remove_dead(state, c),
        (Meta, Op::PutCertificate(c)) => put_certificate(state, c),
        (Meta, Op::ForgetCertificate(c)) => forget_certificate(state, c, now_ms),
        (Meta, Op::RegisterHost(c)) => hosts::register_host(state, c, scope),
        (Meta, Op::SetHostState(c)) => hosts::set_host_state(state, c),
        (Meta, Op::LoseHost(c)) => hosts::lose_host(state, c),
        (Meta, Op::ForgetHost(c)) => hosts::forget_host(state, c),
        (Meta, Op::AssignSandbox(c)) => assignments::assign_sandbox(state, c, scope, now_ms),
        (Meta, Op::LeaveSandbox(c)) => assignments::leave_sandbox(state, c, scope, now_ms),
        (Meta, Op::ReserveName(c)) => names::reserve_name(state, c),
        (Meta, Op::ReleaseName(c)) => names::release_name(state, c),
        (Meta, Op::PutImage(c)) => images::put_image(state, c, scope),
        (Meta, Op::RemoveImage(c)) => images::remove_image(state, c, scope),
        (Meta, Op::SetRetentionRules(c)) => retention_rules::set_retention_rules(state, c),
        (Meta, Op::AppendEvents(c)) => events::append_events(state, c, scope),
        (Meta, Op::ClaimCursor(c)) => events::claim_cursor(state, c, scope, now_ms),
        _ => Err(Refusal::new(
            ErrorKind::Invalid,
            format!("a {kind:?} group does not accept this command"),
        )),
    }
}
