//! The permissions of each role. A certificate names the role, so every node decides alone.
//!
//! The server calls [`is_allowed`] for each request.
//!
//! In addition, a host may read and change only the sandboxes and images of its own domain: see
//! [`DomainScope`](tidepool_store_state_machine::DomainScope).

use tidepool_proto::wire::request::Op;

use crate::membership::caller::Role;

/// The callers that an operation is for.
enum Permission {
    /// Everyone except users and holders of join tokens.
    Everyone,
    Hosts,
    Operators,
    StoreNodes,
    JoiningNodes,
}

fn permission_for(op: &Op) -> Permission {
    match op {
        Op::Status(_)
        | Op::Topology(_)
        | Op::Features(_)
        | Op::ListCertificates(_)
        | Op::ListRevocations(_)
        | Op::Get(_)
        | Op::Sandbox(_)
        | Op::SandboxByName(_)
        | Op::Sandboxes(_)
        | Op::SandboxChanges(_)
        | Op::CountSandboxes(_)
        | Op::HostSandboxes(_)
        | Op::ImagePage(_)
        | Op::ReadRest(_)
        | Op::Manifest(_)
        | Op::Manifests(_)
        | Op::CheckCheckpoint(_)
        | Op::IsStopped(_)
        | Op::TurnByKey(_)
        | Op::TurnByNumber(_)
        | Op::Turns(_)
        | Op::Image(_)
        | Op::Images(_)
        | Op::RemoveSandbox(_)
        | Op::RemoveImage(_)
        | Op::Kept(_)
        | Op::GcStatus(_)
        | Op::Upkeep(_)
        | Op::ReadEvents(_)
        | Op::ExchangeHealth(_)
        | Op::ScrubStatus(_)
        | Op::Hosts(_)
        | Op::ChangeHost(_)
        | Op::Assignment(_)
        | Op::AssignSandbox(_) => Permission::Everyone,
        Op::Pin(_)
        | Op::Put(_)
        | Op::EndSession(_)
        | Op::CreateSandbox(_)
        | Op::AcquireSandbox(_)
        | Op::UpdateSandboxMeta(_)
        | Op::Commit(_)
        | Op::ImportSandbox(_)
        | Op::ImportHistory(_)
        | Op::HoldChunks(_)
        | Op::RemoveCheckpoint(_)
        | Op::MarkStopped(_)
        | Op::MarkAsleep(_)
        | Op::NoteUse(_)
        | Op::NameImages(_)
        | Op::Reclaim(_)
        | Op::AppendEvents(_)
        | Op::ClaimCursor(_)
        | Op::WriteRow(_)
        | Op::ReadRows(_)
        | Op::ChangeReservations(_)
        | Op::ReadReservations(_)
        | Op::PutImage(_)
        | Op::RegisterHost(_)
        | Op::RenewCertificate(_)
        | Op::RenewLease(_)
        | Op::WatchAssignments(_)
        | Op::PlaceSandboxes(_)
        | Op::LeaveSandbox(_) => Permission::Hosts,
        Op::IssueToken(_)
        | Op::ChangeNode(_)
        | Op::RevokeCertificate(_)
        | Op::GcRun(_)
        | Op::Usage(_)
        | Op::ScrubStart(_)
        | Op::KeepCheckpoint(_)
        | Op::RemoveCheckpoints(_)
        | Op::RetentionRules(_)
        | Op::ReadExpiry(_)
        | Op::SetRetentionRules(_)
        | Op::LabelSandbox(_) => Permission::Operators,
        Op::Propose(_) | Op::ReadClock(_) | Op::GcRoots(_) | Op::GcLinks(_) | Op::GcOld(_) => {
            Permission::StoreNodes
        }
        Op::Join(_) => Permission::JoiningNodes,
    }
}

/// Whether a role may request an operation. Store nodes also act for hosts and operators.
pub(crate) fn is_allowed(role: &Role, op: &Op) -> bool {
    match permission_for(op) {
        Permission::Everyone => !matches!(role, Role::Join | Role::User(_)),
        Permission::Hosts => matches!(role, Role::Host(_) | Role::Store),
        Permission::Operators => matches!(role, Role::Operator | Role::Store),
        Permission::StoreNodes => *role == Role::Store,
        Permission::JoiningNodes => *role == Role::Join,
    }
}
