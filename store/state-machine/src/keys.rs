//! The keys of a group's state: one tag byte for the table, then the key within the table.
//!
//! The handlers write rows under these keys, and a store node reads them to answer requests.
//!
//! Turns and rounds in keys are big-endian, so that their rows sort by number.

use tidepool_proto::certificates::Serial;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{
    CheckpointId, ChunkName, DomainId, GcRound, HostId, SandboxId, SessionId, TurnNo,
};

/// The tables of a group. Each comment gives the key, then the value. A table without a key has a
/// single row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Table {
    /// → [`crate::ChunkShare`].
    ChunkShare = b'S',
    /// A sandbox, an image or the group's rounds → [`crate::expiry::Ages`].
    Ages = b'A',
    /// Sandbox → the record of its [`Assignment`](tidepool_proto::hosts::Assignment).
    Assignment = b'a',
    /// Host and sandbox → empty. Wanted sandboxes without a holder stand under
    /// [`crate::hosts::NO_HOST`].
    HostSandbox = b'b',
    /// Serial number → its [record](tidepool_proto::certificates::IssuedCertificate).
    Certificate = b'C',
    /// → the serial numbers of revoked certificates, concatenated in the order of revocation.
    Revocations = b'R',
    /// Chunk name → [`crate::ChunkState`].
    Chunk = b'c',
    /// Id of a removed or blocked sandbox → [`crate::Tombstone`].
    Tombstone = b'd',
    /// Domain, then a part of its [event log](crate::events).
    Events = b'E',
    /// Session id → [`crate::SessionState`].
    Session = b'e',
    /// Host → its [record](tidepool_proto::hosts::Host).
    Host = b'f',
    /// Lost host that was draining → empty.
    HostDrain = b'F',
    /// Image name → [`crate::ImageState`].
    Image = b'g',
    /// Removal round and hash of a removed image → [`crate::ImageState`].
    ImageGrave = b'h',
    /// Sandbox and checkpoint → the turn that committed it.
    Checkpoint = b'i',
    /// Host → the version number of its list of assignments, which grows with each change.
    HostList = b'j',
    /// Sandbox and idempotency key → turn.
    Key = b'k',
    /// Sandbox and checkpoint that is kept on request → empty.
    Keep = b'l',
    /// Sandbox and turn → [`crate::ManifestRow`].
    Manifest = b'm',
    /// Sandbox name → sandbox id.
    Name = b'n',
    /// → [`crate::ClusterState`].
    Cluster = b'o',
    /// → [`crate::retention::RetentionRules`].
    RetentionRules = b'p',
    /// Sandbox → [`crate::SandboxState`].
    Sandbox = b's',
    /// Sandbox → the version of the assignment with which its epoch was acquired.
    Acquired = b'r',
    /// Sandbox and turn → the record of the turn.
    Turn = b't',
    /// Sandbox → its metadata, which the store does not interpret.
    Meta = b'v',
    /// Sandbox → empty, if it has rows. Sandbox, a part and a key → that part of a row.
    SandboxRow = b'W',
    /// Domain, a part and a key → that part of a row.
    DomainRow = b'D',
    /// Sandbox → its labels.
    Labels = b'w',
    /// → [`crate::ShardStats`].
    Stats = b'x',
    /// → [`crate::GcState`].
    Gc = b'y',
    /// → the report of the last collection. Meta group only.
    GcReport = b'z',
}

fn key(table: Table, parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + parts.iter().map(|p| p.len()).sum::<usize>());
    out.push(table as u8);
    for part in parts {
        out.extend_from_slice(part);
    }
    out
}

/// Returns the prefix of all keys of a table.
pub fn table(table: Table) -> Vec<u8> {
    vec![table as u8]
}

pub fn chunk(name: &ChunkName) -> Vec<u8> {
    key(Table::Chunk, &[&name.0])
}

pub fn chunk_share() -> Vec<u8> {
    key(Table::ChunkShare, &[])
}

pub fn session(id: &SessionId) -> Vec<u8> {
    key(Table::Session, &[&id.0])
}

pub fn sandbox(id: &SandboxId) -> Vec<u8> {
    key(Table::Sandbox, &[&id.0])
}

pub fn meta(id: &SandboxId) -> Vec<u8> {
    key(Table::Meta, &[&id.0])
}

pub fn labels(id: &SandboxId) -> Vec<u8> {
    key(Table::Labels, &[&id.0])
}

pub fn tombstone(id: &SandboxId) -> Vec<u8> {
    key(Table::Tombstone, &[&id.0])
}

pub fn turn(id: &SandboxId, turn: TurnNo) -> Vec<u8> {
    key(Table::Turn, &[&id.0, &turn.0.to_be_bytes()])
}

pub fn manifest(id: &SandboxId, turn: TurnNo) -> Vec<u8> {
    key(Table::Manifest, &[&id.0, &turn.0.to_be_bytes()])
}

pub fn checkpoint(id: &SandboxId, checkpoint: &CheckpointId) -> Vec<u8> {
    key(Table::Checkpoint, &[&id.0, &checkpoint.0])
}

pub fn idempotency(id: &SandboxId, text: &str) -> Vec<u8> {
    key(Table::Key, &[&id.0, text.as_bytes()])
}

/// Returns the prefix of the rows of one sandbox in `table`.
pub fn of_sandbox(table: Table, id: &SandboxId) -> Vec<u8> {
    key(table, &[&id.0])
}

pub fn host(id: &HostId) -> Vec<u8> {
    key(Table::Host, &[&id.0])
}

pub fn host_drain(id: &HostId) -> Vec<u8> {
    key(Table::HostDrain, &[&id.0])
}

pub fn host_list(id: &HostId) -> Vec<u8> {
    key(Table::HostList, &[&id.0])
}

pub fn host_sandbox(host: &HostId, sandbox: &SandboxId) -> Vec<u8> {
    key(Table::HostSandbox, &[&host.0, &sandbox.0])
}

/// Returns the prefix of all sandboxes that a host runs or leaves.
pub fn of_host(host: &HostId) -> Vec<u8> {
    key(Table::HostSandbox, &[&host.0])
}

pub fn assignment(sandbox: &SandboxId) -> Vec<u8> {
    key(Table::Assignment, &[&sandbox.0])
}

pub fn acquired(sandbox: &SandboxId) -> Vec<u8> {
    key(Table::Acquired, &[&sandbox.0])
}

pub fn name(name: &str) -> Vec<u8> {
    key(Table::Name, &[name.as_bytes()])
}

pub fn image(name: &str) -> Vec<u8> {
    key(Table::Image, &[name.as_bytes()])
}

/// Builds the key of a removed image from the output of [`image_grave_tail`].
pub fn image_grave(tail: &[u8]) -> Vec<u8> {
    key(Table::ImageGrave, &[tail])
}

/// Returns the key of a removed image within its table: the round of the removal, then a hash of
/// the image's state. Two images may have had the same name in one round.
pub fn image_grave_tail(round: GcRound, image: &[u8]) -> Vec<u8> {
    let mut out = round.0.to_be_bytes().to_vec();
    out.extend_from_slice(&Manifest::id_of(image).0);
    out
}

pub fn keep(id: &SandboxId, checkpoint: &CheckpointId) -> Vec<u8> {
    key(Table::Keep, &[&id.0, &checkpoint.0])
}

pub fn sandbox_ages(id: &SandboxId) -> Vec<u8> {
    key(Table::Ages, &[b"s", &id.0])
}

/// → the sleep of a sandbox, or the last use of a snapshot or a template: see [`crate::rest`].
pub fn idle_ages(id: &SandboxId) -> Vec<u8> {
    key(Table::Ages, &[b"z", &id.0])
}

/// → the end of the last use of a resting sandbox. A row without a mark tells of a use that has no
/// time yet.
pub fn use_ages(id: &SandboxId) -> Vec<u8> {
    key(Table::Ages, &[b"u", &id.0])
}

/// → [`crate::rule_changes::RuleChanges`].
pub fn rule_changes() -> Vec<u8> {
    key(Table::Ages, &[b"p"])
}

pub fn image_ages(name: &str) -> Vec<u8> {
    key(Table::Ages, &[b"i", name.as_bytes()])
}

pub fn round_ages() -> Vec<u8> {
    key(Table::Ages, &[b"r"])
}

pub fn retention_rules() -> Vec<u8> {
    key(Table::RetentionRules, &[])
}

fn of_event_log(domain: &DomainId, part: u8, tail: &[u8]) -> Vec<u8> {
    let domain = domain.as_str().as_bytes();
    key(
        Table::Events,
        &[&[domain.len() as u8], domain, &[part], tail],
    )
}

/// → the number of the newest event.
pub fn last_event(domain: &DomainId) -> Vec<u8> {
    of_event_log(domain, b'l', &[])
}

/// → a [`StoredEvent`](tidepool_proto::events::StoredEvent).
pub fn event(domain: &DomainId, seq: u64) -> Vec<u8> {
    of_event_log(domain, b'e', &seq.to_be_bytes())
}

/// → empty, while the log has an event with this id.
pub fn event_id(domain: &DomainId, id: &[u8]) -> Vec<u8> {
    of_event_log(domain, b'i', id)
}

/// Returns the prefix of the index rows of a subject or a group, of at most 255 bytes.
pub fn of_event_term(domain: &DomainId, term: &str) -> Vec<u8> {
    let tail = [&[term.len() as u8][..], term.as_bytes()].concat();
    of_event_log(domain, b't', &tail)
}

/// → empty. The number is inverted, so that a scan finds the newest events first.
pub fn event_term(domain: &DomainId, term: &str, seq: u64) -> Vec<u8> {
    [of_event_term(domain, term), (!seq).to_be_bytes().to_vec()].concat()
}

/// Reads the event's number from the output of [`event_term`].
pub fn seq_of_event_term(key: &[u8]) -> Option<u64> {
    Some(!u64::from_be_bytes(*key.last_chunk::<8>()?))
}

/// → an [`EventCursor`](tidepool_proto::events::EventCursor).
pub fn event_cursor(domain: &DomainId, name: &[u8]) -> Vec<u8> {
    of_event_log(domain, b'c', name)
}

/// Returns the prefix of the rows of a domain.
pub fn of_domain_rows(domain: &DomainId) -> Vec<u8> {
    let domain = domain.as_str().as_bytes();
    key(Table::DomainRow, &[&[domain.len() as u8], domain])
}

/// → a `WriteRow` without its attachment. `owner` is the prefix of a sandbox or a domain.
pub fn row(owner: &[u8], key: &str) -> Vec<u8> {
    [owner, b"r", key.as_bytes()].concat()
}

/// Reads the row's own key from the key of a domain's [`row`], which comes without its table.
pub fn read_domain_row(key: &[u8]) -> Option<&[u8]> {
    let (len, rest) = key.split_first()?;
    rest.get(usize::from(*len)..)?.strip_prefix(b"r")
}

pub fn row_attachment(owner: &[u8], key: &str) -> Vec<u8> {
    [owner, b"a", key.as_bytes()].concat()
}

/// The prefix of a team's reservations. `owner` is the prefix of its domain.
pub fn of_reservations(owner: &[u8], team: &str) -> Vec<u8> {
    [owner, b"q", team.as_bytes(), b"\0"].concat()
}

/// → one item of `tidepool_proto::reservations`.
pub fn reservation(owner: &[u8], team: &str, id: &SandboxId) -> Vec<u8> {
    [&of_reservations(owner, team), &id.0[..]].concat()
}

/// → the sums of a team's reservations, while it has any.
pub fn reserved_sums(owner: &[u8], team: &str) -> Vec<u8> {
    [owner, b"s", team.as_bytes()].concat()
}

pub fn certificate(serial: &Serial) -> Vec<u8> {
    key(Table::Certificate, &[&serial.0])
}

pub fn revocations() -> Vec<u8> {
    key(Table::Revocations, &[])
}

pub fn cluster() -> Vec<u8> {
    key(Table::Cluster, &[])
}

pub fn stats() -> Vec<u8> {
    key(Table::Stats, &[])
}

pub fn gc() -> Vec<u8> {
    key(Table::Gc, &[])
}

pub fn gc_report() -> Vec<u8> {
    key(Table::GcReport, &[])
}

/// Reads the round of the removal from the output of [`image_grave_tail`].
pub fn removal_round_of(tail: &[u8]) -> Option<GcRound> {
    let round = tail.first_chunk::<8>()?;
    Some(GcRound(u64::from_be_bytes(*round)))
}

/// Reads the turn from the key of a turn or a manifest.
pub fn turn_of(key: &[u8]) -> Option<TurnNo> {
    let tail = key.last_chunk::<8>()?;
    Some(TurnNo(u64::from_be_bytes(*tail)))
}
